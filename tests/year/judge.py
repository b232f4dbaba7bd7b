#!/usr/bin/env python3
"""The judges of the year: judge VERB [ARGUMENT...]. Each verb is a function below. It prints its objection, and exits with 1."""
import subprocess
import sys
import time
from pathlib import Path

import ledger
from judge_backups import all_backups, gave_up_writes, newest_backup, restored, restores_to
from judge_calm import becomes_well, calm, no_piles, stays_well

# A workload that answers does so in this time, also on a busy machine.
ANSWER_S = 5
PROCESSES = Path("/run/year-processes")


def answers(*workloads):
    """Each workload answers a request that its client sends from now on."""
    begun = time.time()
    while silent := [name for name in workloads if not any(one.asked > begun for one in ledger.answers(name)[-1:])]:
        if time.time() > begun + ANSWER_S:
            return f"no client gets an answer from {', '.join(silent)}"
        time.sleep(0.2)


def data():
    """The database has each row that it has acknowledged, and the guest's disk each number."""
    owed = ledger.owed_rows(time.time())
    if missing := owed - ledger.stored_rows():
        return f"{len(missing)} of {len(owed)} acknowledged rows are missing, the first is {min(missing)}"
    numbers, restores = ledger.answers("erp"), ledger.restores("erp")
    for before, after in zip(numbers, numbers[1:]):
        is_asked_for = any(restore.to <= after.answered <= restore.ended for restore in restores)
        if int(after.value) <= int(before.value) and not is_asked_for:
            return f"the disk of erp has acknowledged {before.value}, and afterwards {after.value}"


def processes():
    return "".join(f"{name}: {subprocess.getoutput(f'runs {name}') or 'none'}. " for name in ("web", "shop", "erp", "wiki"))


def remember():
    PROCESSES.write_text(processes())


def unharmed():
    """This host runs the processes that it ran at `remember`."""
    if not PROCESSES.exists():
        return "the host has booted"
    if (before := PROCESSES.read_text()) != (now := processes()):
        return f"the processes were {before}Now they are {now}"


VERBS = [answers, data, remember, unharmed, becomes_well, stays_well, calm, no_piles]
VERBS += [newest_backup, all_backups, restores_to, restored, gave_up_writes]

if __name__ == "__main__":
    sys.exit({verb.__name__.replace("_", "-"): verb for verb in VERBS}[sys.argv[1]](*sys.argv[2:]))
