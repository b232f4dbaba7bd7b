#!/usr/bin/python3
"""fill.py DIR MIB: appends the records of a troubled year to the journal in DIR, until it has MIB MiB. None of them is about host a."""
import datetime
import hashlib
import itertools
import json
import pathlib
import sys

FILE_BYTES = 16 << 20
folder, wanted = pathlib.Path(sys.argv[1]), int(sys.argv[2]) << 20
files = sorted(folder.glob("journal-*.jsonl"))
last = json.loads(files[-1].read_text().splitlines()[-1])
me = {"host": last["host"], "life": last["life"]}
alarm = {"what": "the disk is slow", "code": "probe_failed", "about": {"host": me["host"], "probe": "capacity"}}
events = [
    {"kind": "probe", "probe": "capacity", "level": "l3", "verdict": "degraded", "why": "the disk is slow"},
    {"kind": "alarm", **alarm},
    {"kind": "view", "view": [me], "lost": []},
    {"kind": "standing", "quorate": True, "votes": [me], "witness": False, "needed": "2 of 3 votes"},
    {"kind": "probe", "probe": "capacity", "level": "l3", "verdict": "healthy", "why": ""},
    {"kind": "alarm_cleared", **alarm},
]
events = itertools.cycle([json.dumps(event, separators=(",", ":")) for event in events])
# All have one time, two minutes after the last record, so they are not part of the incident.
time = datetime.datetime.fromisoformat(last["time"][:-1]) + datetime.timedelta(minutes=2)
head = '"time":"%sZ","boot_ms":%d,"host":"%s","life":"%s"' % (
    time.isoformat(timespec="milliseconds"), last["boot_ms"] + 120_000, me["host"], me["life"])
n, previous, total = last["n"], last["hash"], sum(file.stat().st_size for file in files)
while total < wanted:
    with open(folder / f"journal-{n + 1:012}.jsonl", "w", encoding="ascii") as file:
        end = min(total + FILE_BYTES - 1024, wanted)
        while total < end:
            n += 1
            body = f'{{"n":{n},{head},"event":{next(events)},"prev":"{previous}"'
            previous = hashlib.sha256(f"{body}}}".encode()).hexdigest()
            total += file.write(f'{body},"hash":"{previous}"}}\n')
