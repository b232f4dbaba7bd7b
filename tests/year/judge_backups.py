"""Whether a backup or a restore has the data of the time that it names. The ledger says what that data was."""
import json
import shutil
import subprocess
import time
from datetime import datetime
from pathlib import Path

import ledger

# A backup names its time in whole seconds, and a tool reads the data a little before or after it has read the clock.
EARLY_S, LATE_S = 3, 10
COPY = Path("/opt/restored")
PG_CTL = ["/usr/lib/postgresql/15/bin/pg_ctl", "--silent", "-D", "."]


def output(*command):
    return subprocess.check_output(command, text=True, cwd="/")


def listed(name):
    backups = json.loads(output("palisade", "backup", "list", name, "--json"))
    return sorted((datetime.fromisoformat(backup["time"]).timestamp(), backup["id"]) for backup in backups)


def newest_backup(name):
    """A backup was made since the event began, and it has what it says."""
    at, snapshot = listed(name)[-1]
    if at < float(ledger.lines("moment")[-1]) - EARLY_S:
        return f"the newest backup of {name} is {time.time() - at:.0f} s old"
    return objection(name, at, snapshot)


def all_backups(name):
    backups = listed(name)
    return next(filter(None, (objection(name, *backup) for backup in backups)), None) if backups else f"{name} has no backup"


def objection(name, at, snapshot):
    try:
        output("palisade", "backup", "restore", name, "--snapshot", snapshot, "--as", str(COPY), "--yes")
        wrong = {"web": wrong_page, "shop": wrong_rows, "erp": wrong_number}[name](at)
    except subprocess.CalledProcessError as failure:
        wrong = f"cannot be restored: {failure}"
    finally:
        shutil.rmtree(COPY, ignore_errors=True)
    return wrong and f"the backup {snapshot} of {name}, of {datetime.fromtimestamp(at)}, {wrong}"


def around(name, at):
    """What the clients were told around this time, with the last answer before it and the first one after it."""
    answers = ledger.answers(name)
    before = [one for one in answers if one.answered < at - EARLY_S][-1:]
    after = [one for one in answers if one.asked > at + LATE_S][:1]
    return [one.value for one in before + [one for one in answers if at - EARLY_S <= one.answered and one.asked <= at + LATE_S] + after]


def wrong_page(at):
    page = (COPY / "var/www/html/index.html").read_text().strip()
    if page not in (served := set(around("web", at))):
        return f"has {page!r}, and the clients got {served}"


def wrong_number(at):
    for guest in output("virsh", "-q", "list", "--inactive", "--name").split():
        if guest.startswith("erp-restored-"):
            output("virsh", "undefine", "--nvram", guest)
    (image,) = (file for file in COPY.rglob("erp.img") if file.is_file())
    number, printed = int.from_bytes(image.read_bytes()[512:516], "little"), list(map(int, around("erp", at)))
    # The guest writes a number before it prints it.
    if not min(printed) <= number <= max(printed) + 1:
        return f"has the number {number}, and the guest printed {min(printed)} to {max(printed)}"


def wrong_rows(at):
    (folder,) = (file.parent.parent for file in COPY.rglob("global/pg_control"))
    inside = ["runuser", "-u", "postgres", "--", "env", "-C", str(folder)]
    output(*inside, *PG_CTL, "-l", "copy.log", "-o", "-p 5999", "start")
    try:
        rows = output(*inside, *ledger.PSQL, "-p", "5999", "-c", "select number from written")
    finally:
        output(*inside, *PG_CTL, "-m", "immediate", "stop")
    rows = set(rows.split())
    if missing := ledger.owed_rows(at) - rows - {one.value for one in ledger.answers("shop") if one.answered > at - EARLY_S}:
        return f"lacks {len(missing)} rows that were acknowledged before"
    if later := rows & {one.value for one in ledger.answers("shop") if one.asked > at + LATE_S}:
        return f"has {len(later)} rows that were written later"


def restores_to(name):
    """Notes the time to which the next restore is to go back, and prints it: now for the database, and else that of the newest backup."""
    at = time.time() if name == "shop" else listed(name)[-1][0]
    ledger.append(f"{name}.wanted", at)
    ledger.append(f"{name}.asked", time.time())
    print(datetime.fromtimestamp(at if name == "shop" else at + 1))


def restored(name):
    """The workload has the data of the time of `restores_to`. Later writes are no longer owed."""
    at = float(ledger.lines(f"{name}.wanted")[-1])
    answers = ledger.answers(name)
    if name == "shop":
        rows = ledger.stored_rows()
        later = [one for one in answers if one.asked > at]
        if later[0].value in rows:
            return "the database still has the first row that was written after the time of the restore"
        # From the first row that the restored database has taken, all are owed again.
        ledger.append("shop.restores", at, next(one.asked for one in later if one.value in rows))
    elif name == "erp":
        asked = float(ledger.lines("erp.asked")[-1])
        falls = [after for before, after in zip(answers, answers[1:]) if int(after.value) <= int(before.value) and after.answered > asked]
        printed = list(map(int, around(name, at)))
        if not falls or not min(printed) <= int(falls[-1].value) <= max(printed) + 2:
            return f"the guest has gone back to {falls}, and it printed {min(printed)} to {max(printed)} at the time of the backup"
        ledger.append("erp.restores", falls[-1].answered, falls[-1].answered)
    elif answers[-1].value != (wanted := [one.value for one in answers if one.answered < at + 1][-1]):
        return f"the clients get {answers[-1].value!r}, and got {wanted!r} at the time of the backup"


def gave_up_writes():
    """The database lacks writes from after `restores_to`, which an operator has given up. They are no longer owed."""
    at = float(ledger.lines("shop.wanted")[-1])
    later = [one for one in ledger.answers("shop") if one.answered > at]
    rows = ledger.stored_rows()
    if not (lost := [one for one in later if one.value not in rows]):
        return "the database lacks no write"
    ledger.append("shop.restores", at, lost[-1].answered)
