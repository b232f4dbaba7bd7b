#!/usr/bin/env python3
"""Follows the guide as a reader does, from the witness's machine. README.md has the rules for the pages.

guide page NUMBER [TEXT]   goes on with this page, up to the next command that contains TEXT, or to its end
guide well                 waits until both hosts say that all is well
guide end                  fails if a command has failed, has printed something else, or was not run
"""
import json
import os
import re
import select
import subprocess
import sys
import time
from pathlib import Path

PAGES = Path("/mnt/guide")
PROGRESS, FAULTS, TRANSCRIPT = (Path("/srv") / name for name in ("progress", "faults", "transcript"))
WRITES = bool(os.environ.get("PALISADE_WRITE_EXAMPLES"))
# These only end a command that hangs, and a wait for a state that does not come.
COMMAND_LIMIT_S, STATE_LIMIT_S = 280, 75

STEP = re.compile(
    r"^# Append to (?P<file>\S+) on (?P<owner>\w+)\n(?P<lines>(?s:.*?))(?=^```)"
    r"|^(?P<host>\w+)(?P<sign>[#$]) (?P<command>.*)\n(?P<output>(?s:.*?))(?=^\w+[#$] |^```)",
    re.M,
)
# A reader repeats these until the cluster has got there.
ONLY_READS = re.compile(r"curl |palisade (status|why|\w+ list)")
# A standby that is still being built raises no alarm at first.
# The test does not wait for the ten minutes after a fence, in which only the fence budget is spent.
IS_WELL = 'palisade status >/run/status && ! grep -E "^(ALARM|DOWN|PLANNED)" /run/status | grep -v "automatic fencing is paused for another"'
IS_WELL += ' && ! palisade replica list | grep ^shop | grep -vE " (primary|standby) +yes "'
# What differs between two runs. Plain numbers, such as counts and addresses, must be equal.
VARYING = [
    r"\d{4}-\d\d-\d\d(?:(?:T|\s+)\d\d:\d\d(?::\d\d(?:\.\d+)?)?Z?)?",
    r"(?:[0-9A-Fa-f]{2}:){15,}[0-9A-Fa-f]{2}",
    r"\d\d:\d\d(?::\d\d(?:\.\d+)?)?",
    r"\d+(?:\.\d+)?\s+(?:ms|s|min|h)\b(?:\s+\d+\s+(?:s|min)\b)?",
    r"\d+(?:\.\d+)?\s+(?:[KMG]iB|[kMG]?B|bytes)\b",
    r"\d{8}-\d{6}F(?:_\d{8}-\d{6}[DI])?",
    r"\b[0-9a-f]{8,}\b",
    r"\b(?:process\s+|record\s+|[abc]:)\d+\b",
    r"\b(?:[0-9A-Za-z]{4,5}-){3,}[0-9A-Za-z]{1,5}\b",
    r"(?<![\d.])(?:17\.\d+|0\.\d+\.\d+)",
    r"\s+",
]


def pattern(shown):
    """Matches an output that reads like this one. Each group is a run of lines between two `...`."""
    runs = []
    for run in re.split(r"(?m)^\.\.\.\n", shown):
        pieces = re.finditer("|".join(f"({one})" for one in VARYING) + "|.", run.strip())
        words = "".join(VARYING[piece.lastindex - 1] if piece.lastindex else re.escape(piece[0]) for piece in pieces)
        runs.append(rf"( *{words}\n)" if words else "()")
    return re.compile(r"(?:.*\n)*?".join(runs))


def answer(question, command):
    if login := re.search(r"(?:anna@(\w+)'s password|Password for sudo on (\w+)|\[sudo\] password for anna): $", question):
        return f"sesame on {login[1] or login[2] or 'a'}"
    if question.endswith("(yes/no/[fingerprint])? "):
        return "yes"
    if bmc := re.match(r"Password of admin at the BMC of (\w+) .*: $", question):
        return Path(f"/srv/bmc-{bmc[1]}.pass").read_text().strip()
    if question.endswith("name to continue: "):
        return command.split()[2]
    return "yes" if re.search(r"Type yes.*: $", question) else None


def type_in(host, command):
    """The exit status of a command, and what its terminal shows."""
    # Root has the variable that `sudo -i` leaves.
    line = f"stty cols 130 rows 60; export SUDO_USER=anna NO_COLOR=1 PAGER=cat; {command}"
    ssh = ["timeout", str(COMMAND_LIMIT_S), "ssh", "-qtt", host, line]
    printed = b""
    with subprocess.Popen(ssh, stdin=subprocess.PIPE, stdout=subprocess.PIPE, bufsize=0) as session:
        while more := session.stdout.read(65536):
            printed += more
            reply = answer(printed.rpartition(b"\n")[2].decode(errors="replace"), command)
            # A terminal drops what is typed before its echo is off.
            if reply and not select.select([session.stdout], [], [], 0.5)[0]:
                session.stdin.write(f"{reply}\n".encode())
        status = session.wait()
    lines = re.sub(r"\x1b\[[\d;?]*[A-Za-z]", "", printed.decode(errors="replace")).split("\n")
    screen = "\n".join(line.rstrip().rpartition("\r")[2] for line in lines).strip("\n")
    # A reboot may end the session before the command.
    return (0, "") if (command, status) == ("systemctl reboot", 255) else (status, screen and f"{screen}\n")


def note(file, text):
    with file.open("a") as opened:
        opened.write(text)


def run(host, command, expected, repeats):
    deadline = time.monotonic() + STATE_LIMIT_S
    while True:
        status, screen = type_in(host, command)
        match = expected.fullmatch(screen)
        if (status == 0 and match) or not repeats or time.monotonic() > deadline:
            return status, screen, match
        time.sleep(0.5)


def steps(page):
    return list(STEP.finditer(page.read_text()))


def take(page, number):
    step = steps(page)[number]
    if step["file"]:
        subprocess.run(["ssh", step["owner"], f"cat >>{step['file']}"], input=f"\n{step['lines']}", text=True, check=True)
        return
    host, command, shown = step.group("host", "command", "output")
    status, screen, match = run(f"anna@{host}" if step["sign"] == "$" else host, command, pattern(shown), repeats=shown and ONLY_READS.match(command))
    seen = f"{host}{step['sign']} {command}\n{screen}"
    note(TRANSCRIPT, seen)
    if status != 0:
        note(FAULTS, f"{page.name}: exit status {status}:\n{seen}\n")
    elif WRITES:
        text, (start, end) = page.read_text(), steps(page)[number].span("output")
        page.write_text(text[:start] + ("...\n".join(match.groups()) if match else screen) + text[end:])
    elif not match:
        note(FAULTS, f"{page.name}: another output:\n{seen}The page shows:\n{shown}\n")


def main(verb, number=None, until=None):
    done = json.loads(PROGRESS.read_text()) if PROGRESS.exists() else {}
    if verb == "page":
        (page,) = PAGES.glob(f"{int(number):02}-*.md")
        first = done.get(page.name, 0)
        for at, step in list(enumerate(steps(page)))[first:]:
            if until and at > first and until in (step["command"] or ""):
                break
            take(page, at)
            PROGRESS.write_text(json.dumps(done | {page.name: at + 1}))
    elif verb == "well":
        status, screen, _ = run("a", f"{IS_WELL} && ssh b '{IS_WELL}'", pattern("...\n"), repeats=True)
        if status != 0:
            note(FAULTS, f"{max(done)}: the cluster is not well:\n{screen}\n")
    elif verb == "end":
        for page in sorted(PAGES.glob("*.md")):
            if done.get(page.name, 0) != len(steps(page)):
                note(FAULTS, f"{page.name}: not all commands were run\n")
        sys.exit(FAULTS.read_text() if FAULTS.exists() else 0)
    else:
        sys.exit(__doc__)


if __name__ == "__main__":
    main(*sys.argv[1:])
