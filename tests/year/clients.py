#!/usr/bin/env python3
"""A client of each workload, on the witness's machine. Each writes every answer into the ledger."""
import http.client
import os
import re
import select
import subprocess
import threading
import time

import ledger

# Between two requests.
PACE_S = 0.2
# A host that hangs takes a request and never answers, so the client connects anew after this time.
PATIENCE_S = 2


def fetch_pages(workload, address, path):
    while True:
        asked, server = time.time(), http.client.HTTPConnection(address, timeout=PATIENCE_S)
        try:
            server.request("GET", path)
            response = server.getresponse()
            if response.status == 200:
                ledger.note(workload, asked, response.readline().decode().strip())
        except (OSError, http.client.HTTPException):
            pass
        server.close()
        time.sleep(PACE_S)


def web():
    fetch_pages("web", "10.77.20.50", "/")


def wiki():
    """An empty mount point has no such page, so it gives no answer."""
    fetch_pages("wiki", "10.77.1.52:8080", "/index.html")


def shop():
    while True:
        pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "stderr": subprocess.DEVNULL}
        with subprocess.Popen([*ledger.PSQL, ledger.SHOP], bufsize=0, **pipes) as psql:
            while insert(psql):
                time.sleep(PACE_S)
            psql.kill()
        time.sleep(PACE_S)


def insert(psql):
    """psql prints a row only after its commit. No number is used twice, because a write that has failed may be stored."""
    asked, number = time.time(), time.time_ns()
    try:
        psql.stdin.write(f"insert into written values ({number}) returning number;\n".encode())
    except BrokenPipeError:
        return False
    if not select.select([psql.stdout], [], [], PATIENCE_S)[0] or psql.stdout.readline() != f"{number}\n".encode():
        return False
    ledger.note("shop", asked, number)
    return True


def erp():
    """The guest is its own client: it prints each number that its disk has acknowledged."""
    with (ledger.FOLDER / "console").open("rb", buffering=0) as console:
        rest, asked = b"", time.time()
        while True:
            before, asked = asked, time.time()
            *whole, rest = (rest + console.read()).split(b">")
            for printed in filter(None, (re.search(rb"<([0-9a-f]{8})$", piece) for piece in whole)):
                ledger.note("erp", before, int(printed[1], 16))
            time.sleep(PACE_S)


def end_all(failure):
    """A client that has died must not look like one workload that is down."""
    threading.__excepthook__(failure)
    os._exit(1)


if __name__ == "__main__":
    threading.excepthook = end_all
    for client in (web, wiki, shop, erp):
        threading.Thread(target=client).start()
