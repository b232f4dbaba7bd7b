"""What the clients were told. All machines share these files, and one clock."""
import subprocess
import time
from collections import namedtuple
from pathlib import Path

FOLDER = Path("/srv/ledger")
PSQL = ["/usr/lib/postgresql/15/bin/psql", "-XAtq", "-v", "ON_ERROR_STOP=1"]
SHOP = "host=10.77.1.51 user=client dbname=postgres connect_timeout=2"

Answer = namedtuple("Answer", "asked answered value")
# The writes between `to` and `ended` were given up on purpose.
Restore = namedtuple("Restore", "to ended")


def append(name, *words):
    with (FOLDER / name).open("a") as file:
        file.write(" ".join(map(str, words)) + "\n")


def lines(name):
    file = FOLDER / name
    # The last one may be half written.
    return file.read_text().split("\n")[:-1] if file.exists() else []


def note(workload, asked, value):
    append(workload, asked, time.time(), value)


def answers(workload):
    rows = (line.split(" ", 2) for line in lines(workload))
    return [Answer(float(asked), float(answered), value) for asked, answered, value in rows]


def restores(workload):
    return [Restore(*map(float, line.split())) for line in lines(f"{workload}.restores")]


def owed_rows(at):
    """The rows that the database must have had at this time."""
    gaps = [restore for restore in restores("shop") if restore.ended <= at]
    kept = (row for row in answers("shop") if row.answered < at and not any(gap.to <= row.answered <= gap.ended for gap in gaps))
    return {row.value for row in kept}


def stored_rows():
    """The rows that the database has now."""
    return set(subprocess.check_output([*PSQL, SHOP, "-c", "select number from written"], text=True).split())
