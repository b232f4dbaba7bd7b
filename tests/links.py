#!/usr/bin/env python3
"""Checks the links of all pages, that the manual links only to what the packages install, and the chapters that programs name."""
import re
import subprocess
import sys
from pathlib import Path

ROOT = Path(__file__).resolve().parent.parent
MANUAL = ROOT / "agent/manual"
# As in cross/stage.sh.
INSTALLED = [ROOT / "agent" / name for name in ("manual", "monitoring", "daemon/doc", "web/openapi.yaml")]


def prose(page):
    return re.sub(r"(?ms)^ *```.*?^ *```", "", page.read_text())


def anchors(page):
    found = []
    for title in re.findall(r"(?m)^#+ (.*)", prose(page)):
        anchor = re.sub(r"[^\w\- ]", "", title.lower()).replace(" ", "-")
        found.append(next(one for one in (anchor, *(f"{anchor}-{n}" for n in range(1, 99))) if one not in found))
    return found


def faults(file):
    if file.suffix != ".md":
        for chapter in re.findall(r"manual/([\w-]+\.md)", file.read_text(errors="replace")):
            if not (MANUAL / chapter).exists():
                yield f"there is no chapter {chapter}"
        return
    for link in re.findall(r'(?:\]\(|<img src=")(?![a-z]+:)([^)"\s]+)', prose(file)):
        name, _, anchor = link.partition("#")
        target = (file.parent / name).resolve() if name else file
        if not target.exists() or (target.is_file() and not target.stat().st_size) or (anchor and anchor not in anchors(target)):
            yield f"the link {link} is dead"
        elif file.parent == MANUAL and not any(target.is_relative_to(place) for place in INSTALLED):
            yield f"the link {link} is dead in the packages"
    if file.parent == MANUAL and file.name != "README.md" and f"]({file.name})" not in (MANUAL / "README.md").read_text():
        yield "the table of contents lacks this chapter"


names = subprocess.check_output(["git", "ls-files", "-z"], cwd=ROOT, text=True).split("\0")
found = [f"FAIL {name}: {fault}" for name in names if (ROOT / name).is_file() for fault in faults(ROOT / name)]
sys.exit("\n".join(found) or 0)
