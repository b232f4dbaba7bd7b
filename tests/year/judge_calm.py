"""The verdict of this host, and what piles up on it."""
import json
import os
import re
import socket
import subprocess
import time
from pathlib import Path

import ledger

# Palisade may take this long to notice damage. Until then, "All is well" is not held against it.
NOTICE_S = 60
# An agent renews its forecast more often.
LASTS_S = 12
# The administrator runs a command that the status has named for this long, unless it gives up data or vouches for a host.
PATIENCE_S = 20
HARMLESS = r"notify ack|unfence \w+|workload start \w+|backup (?:run|test|verify) \w+|replica reload \w+"
ADVICE = re.compile(rf"`(palisade (?:{HARMLESS}))`(?: on ([ab])\b)?")
FOLDERS = ["/run/palisade", "/var/lib/palisade", "/var/lib/palisade-scratch", "/etc/palisade", "/tmp", "/var/tmp", "/srv/images"]
FIRST_DAY = Path("/root/first-day.json")
# Each measure may grow by so much. A host that was the spare on the first day has work of its own later.
GROWTH = {"KiB": 16384, "descriptors": 40, "threads": 20, "files": 100, "processes": 12, "mounts": 8}


def palisade(*words):
    return subprocess.run(["palisade", *words], stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True)


def complaint():
    """The status, unless it says that all is well."""
    status = palisade("status", "--check")
    return None if status.returncode == 0 and status.stdout.startswith("All is well") else status.stdout or "no status"


def report(*words):
    done = subprocess.run(["palisade", *words, "--json"], capture_output=True)
    return json.loads(done.stdout) if done.returncode == 0 else None


def remark(text):
    ledger.append("remarks", f"{socket.gethostname()}: {text}")


def stays_well():
    """A verdict that changes only for a moment has not noticed the damage."""
    well = begun = time.monotonic()
    while well < begun + NOTICE_S:
        if not (status := complaint()):
            well = time.monotonic()
        elif time.monotonic() > well + LASTS_S:
            remark(" / ".join(status.splitlines()[:3]))
            return status
        time.sleep(2)


def becomes_well():
    end, named = time.monotonic() + PATIENCE_S, None
    while status := complaint():
        end_link_flaps(status)
        advice = set(ADVICE.findall(status))
        named = advice if named is None else named & advice
        if time.monotonic() > end:
            for command, host in sorted(named):
                done = subprocess.run(["ssh", host or socket.gethostname(), command], capture_output=True)
                remark(f"the status names `{command}`, which ends with {done.returncode}")
            return status
        time.sleep(0.7)


def end_link_flaps(status):
    """The disturbances of a year come within an hour, which is rightly an alarm. A restart of the agent stands for the hour's end."""
    for host in ("a", "b") if "link_flaps" in status else ():
        own = subprocess.run(["ssh", host, "palisade status --json"], capture_output=True)
        if own.returncode == 0 and any(alarm["code"] == "link_flaps" for alarm in json.loads(own.stdout).get("alarm_codes", [])):
            remark(f"the agent of {host} restarts, to end the alarm link_flaps")
            subprocess.run(["ssh", host, "systemctl kill --signal=USR2 --kill-whom=main palisade"], check=True)


def calm():
    """All is well, and the next command of the guide finds the standby in sync."""
    if status := becomes_well():
        return status
    replicas = [host for workload in report("replica", "list") or [] for host in workload["hosts"]]
    if [host.get("complete") and host.get("answered") and not host.get("cannot_take_over") for host in replicas] != [True, True]:
        return f"the standby is not in sync: {replicas}"


def measures():
    found = {
        "files": sum(len(folders) + len(files) for top in FOLDERS for _, folders, files in os.walk(top)),
        "processes": int(subprocess.getoutput("pgrep -c 'palisade|restic|pgbackrest|virsh|nbd|qemu'")),
        "mounts": len(Path("/proc/mounts").read_text().splitlines()),
    }
    for unit in ("palisade", "palisade-jobs"):
        process = Path("/proc") / subprocess.check_output(["systemctl", "show", "--value", "-p", "MainPID", unit], text=True).strip()
        found[f"KiB of {unit}"] = int(re.search(r"RssAnon:\s*(\d+)", (process / "status").read_text())[1])
        found[f"descriptors of {unit}"] = len(os.listdir(process / "fd"))
        found[f"threads of {unit}"] = len(os.listdir(process / "task"))
    return found


def no_piles():
    """The first call measures the first day. A job that runs has files and processes of its own, so a pile has to last."""
    if not FIRST_DAY.exists():
        FIRST_DAY.write_text(json.dumps(measures()))
    first, end = json.loads(FIRST_DAY.read_text()), time.monotonic() + NOTICE_S
    while grown := {name: now for name, now in measures().items() if now > first[name] + GROWTH[name.split()[0]]}:
        if time.monotonic() > end:
            return "; ".join(f"{name}: {first[name]} on the first day, {now} now" for name, now in grown.items())
        time.sleep(2)
