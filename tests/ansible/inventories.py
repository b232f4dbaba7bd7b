#!/usr/bin/env python3
"""inventories.py PROGRAMS: the role with the oldest and the newest ansible-core, and inventories as people write them. Run it as root.

Both hosts are this machine, in a mount and network namespace. The facts of a host, its systemctl and its running workload are fakes. The play ends
where it refuses to interrupt that workload. The machines `ansible` run the whole role.
"""
import json
import os
import re
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
# The last release of the oldest version that the role names, and the newest one for this Python.
VERSIONS = {"oldest": "ansible-core==2.14.*", "newest": "ansible-core"}
FAKE = """#!/bin/sh
case "$1 $2" in
'remote look') printf '{"machine": "4c4c4544-0051-3510-8000-b4c04f4d310%s", "bmc": {"guid": "%031d%s"}, "agent": false, "configuration": %s}' "$ID" 7 "$ID" "$(cat "$(dirname "$0")/configuration-$ID")" ;;
'remote fences') ;;
'remote running') echo '["db"]' ;;
'remote release') touch /etc/palisade/released; exit 1 ;;
*) exec PROGRAMS/palisade "$@" ;;
esac
"""
FAKE_SYSTEMCTL = """#!/bin/sh
[ "$1" = show ] && printf '%s\\n' LoadState=not-found ActiveState=inactive
"""
PLAY = """- hosts: palisade_hosts
  gather_facts: false
  any_errors_fatal: true
  environment: {PATH: "{{ playbook_dir }}/bin:/usr/bin:/bin", ID: "{{ palisade_id }}"}
  tasks:
    - import_role: {name: palisade, tasks_from: repository.yml}
      vars: {ansible_facts: {pkg_mgr: apt}}
      when: palisade_repository | length > 0
    - import_role: {name: palisade, tasks_from: configure.yml}
    - import_role: {name: palisade, tasks_from: start.yml}
"""
INVENTORY = """palisade_hosts:
  vars:
    palisade_cluster: edge
    palisade_repository: http://127.0.0.1:9/gone
    palisade_config: !unsafe |
      [[notify]]
      name = "tickets"
      webhook = { url = "https://tickets.example.org/" }
      template = '"{{subject}}"'
  hosts:
    a: {palisade_id: 0, palisade_links: 10.77.1.1, palisade_bmc: {address: 10.77.1.101, user: admin, password: PASSWORD}}
    b: {palisade_id: 1, palisade_links: ["10.77.1.2:7411"], palisade_bmc: {address: "10.77.1.102:623", user: admin, password: other}}
"""
IN_NAMESPACE = """mount -t tmpfs run /run && mkdir /run/upper /run/work &&
mount -t overlay etc -o lowerdir=/etc,upperdir=/run/upper,workdir=/run/work /etc && mkdir -p /etc/palisade /etc/apt/sources.list.d &&
printf 'URIs: old\\nSigned-By: first\\n' >/etc/apt/sources.list.d/palisade.sources
"$@"; cp -r /etc/palisade /etc/apt/sources.list.d/palisade.sources ."""
REFUSED = "The start would interrupt"
OURS = "# Ansible writes this file for cluster edge.\n"
# The password as it is typed, further arguments, what the play says, the password in the file, the key that apt trusts afterwards, the
# cluster.toml that host a has while host b is new, and the fence_delay that is written.
CASES = [
    ("'0123456'", ["-e", "palisade_interrupt_workloads=false"], REFUSED, "0123456", "Signed-By: first", None, ["10s"]),
    ("\"['a\\\"#']\"", ["-e", "palisade_repository_key='BEGIN PGP PUBLIC KEY BLOCK'"], REFUSED, "['a\"#']", " BEGIN PGP PUBLIC KEY BLOCK",
     OURS, []),
    ("kept", [], REFUSED, "kept", "Signed-By: first", OURS + '[timing]\nfence_delay = "20s"\n', ["20s"]),
    ("set", ["-e", "palisade_fence_delay=5s"], REFUSED, "set", "Signed-By: first", OURS, ["5s"]),
    ("0123456", [], "Put it into quotation marks", None, "Signed-By: first", None, []),
]


def playbook(name, requirement):
    folder = ROOT / ".lab" / f"ansible-{name}"
    if not (folder / "bin/ansible-playbook").exists():
        subprocess.run([sys.executable, "-m", "venv", folder], check=True)
        subprocess.run([folder / "bin/pip", "install", "--quiet", requirement], check=True)
    return folder / "bin/ansible-playbook"


def holds(program, case, work):
    typed, arguments, words, password, key, existing, delays = case
    shutil.copytree(ROOT / "cross/ansible/roles", work / "roles")
    (work / "bin").mkdir()
    for name, text in ("palisade", FAKE.replace("PROGRAMS", os.path.abspath(sys.argv[1]))), ("systemctl", FAKE_SYSTEMCTL):
        (work / "bin" / name).write_text(text)
        (work / "bin" / name).chmod(0o755)
    (work / "bin/configuration-0").write_text(json.dumps(existing))
    (work / "bin/configuration-1").write_text("null")
    (work / "site.yml").write_text(PLAY)
    (work / "hosts.yml").write_text(INVENTORY.replace("PASSWORD", typed))
    variables = dict(os.environ, LC_ALL="C.UTF-8", ANSIBLE_HOME=str(work), ANSIBLE_REMOTE_TMP=str(work / "remote"), ANSIBLE_FORKS="1",
                     ANSIBLE_PIPELINING="1", ANSIBLE_PYTHON_INTERPRETER=sys.executable)
    command = ["unshare", "--mount", "--net", "sh", "-c", IN_NAMESPACE, "sh", program, "-c", "local", "-i", "hosts.yml", "site.yml", *arguments]
    said = subprocess.run(command, cwd=work, env=variables, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, stderr=subprocess.STDOUT,
                          text=True, timeout=600, check=False).stdout
    written, sources = work / "palisade/bmc-a.pass", (work / "palisade.sources").read_text().splitlines()
    config = work / "palisade/cluster.toml"
    found = re.findall(r'(?m)^fence_delay = "(.*)"', config.read_text() if config.exists() else "")
    is_right = (words in said and not (work / "palisade/released").exists() and password == (written.read_text() if written.exists() else None)
                and key in sources and "URIs: http://127.0.0.1:9/gone/deb" in sources and found == delays)
    if not is_right:
        print(said[-3000:], sources, found)
    return is_right


results = []
for name, requirement in VERSIONS.items():
    program = playbook(name, requirement)
    version = next(program.parents[1].glob("lib/*/site-packages/ansible_core-*")).name
    for case in CASES:
        with tempfile.TemporaryDirectory() as work:
            results.append(holds(program, case, Path(work)))
        print("PASS" if results[-1] else "FAIL", version, case[0], *case[1], flush=True)
print(f"{results.count(True)} passed, {results.count(False)} failed")
sys.exit(not all(results))
