#!/usr/bin/env python3
"""Checks the links in all pages and messages, that the manual links only to what the packages install, its length, and that tests
follow its how-to pages."""
import functools
import os
import re
import subprocess
import sys
from pathlib import Path

ROOT = Path(__file__).resolve().parent.parent
MANUAL = ROOT / "agent/manual"
CONTENTS = MANUAL / "README.md"
# As in cross/stage.sh.
INSTALLED = ("manual", "monitoring", "daemon/doc", "web/openapi.yaml")
GUIDE_WORDS, HOW_TO_WORDS = 12_000, 900


def is_installed(page, link):
    """The packages have no folder `agent`, so a link must not lead through it."""
    target = Path(os.path.normpath(page.parent.relative_to(ROOT / "agent") / link))
    return any(target.is_relative_to(place) for place in INSTALLED)


def prose(page):
    return re.sub(r"(?ms)^ *```.*?^ *```", "", page.read_text())


def anchors(page):
    found = []
    for title in re.findall(r"(?m)^#+ (.*)", prose(page)):
        anchor = re.sub(r"[^\w\- ]", "", title.lower()).replace(" ", "-")
        found.append(next(one for one in (anchor, *(f"{anchor}-{n}" for n in range(1, 99))) if one not in found))
    return found


def is_dead(target, anchor):
    return not target.exists() or (target.is_file() and not target.stat().st_size) or (anchor and anchor not in anchors(target))


def words(page):
    return len(page.read_text().split())


@functools.cache
def followed_sections():
    """The page and the heading of each `follow`, in a scenario or in a check of guests."""
    files = [*ROOT.glob("tests/*/*/steps"), *ROOT.glob("tests/src/guests/**/*.rs")]
    step = r'(?m)(?:^follow |\bfollow\([^"]*")([\w-]+)(?:",)?\s+"([^"]+)"'
    return {section for file in files for section in re.findall(step, file.read_text())}


def untested(page):
    heading, with_commands = None, set()
    for title, kind, first in re.findall(r"(?m)^#+ (.*)|^ *```(\w*)\n(.*)(?s:.*?)^ *```", page.read_text()):
        heading = title or heading
        if kind in ("sh", "bash", "shell"):
            yield f'"{heading}" has commands without their output. Write a `console` block'
        elif kind == "console" or first.startswith("# Append to "):
            with_commands.add(heading)
    followed = {heading for name, heading in followed_sections() if name == page.stem}
    if not with_commands:
        yield "the page has no `console` block"
    for heading in sorted(with_commands - followed):
        yield f'no test has the step: follow {page.stem} "{heading}"'
    for heading in sorted(followed - with_commands):
        yield f'a test follows "{heading}", but the page has no commands below such a heading'


def faults(file):
    # Messages, comments and units name a page by its path.
    mention = r"manual/((?:[\w-]+/)*[\w-]+\.md|examples/[\w-]+)(?:#([\w-]+))?"
    for name, anchor in re.findall(mention, file.read_text(errors="replace")):
        if is_dead(MANUAL / name, anchor):
            yield f"the manual has no {name}#{anchor}".rstrip("#")
    if file.suffix == ".md":
        for link in re.findall(r'(?:\]\(|<img src=")(?![a-z]+:)([^)"\s]+)', prose(file)):
            name, _, anchor = link.partition("#")
            target = (file.parent / name).resolve() if name else file
            if is_dead(target, anchor):
                yield f"the link {link} is dead"
            elif file.is_relative_to(MANUAL) and not is_installed(file, name):
                yield f"the link {link} is dead in the packages"
    if file.is_relative_to(MANUAL) and file != CONTENTS and file.parent.name != "pictures":
        if f"]({file.relative_to(MANUAL)})" not in CONTENTS.read_text():
            yield "the table of contents lacks this file"
    if file.parent == MANUAL / "how-to" and words(file) > HOW_TO_WORDS:
        yield f"{words(file)} words are more than the {HOW_TO_WORDS} of a how-to page"
    if file.parent == MANUAL / "how-to":
        yield from untested(file)
    if file == CONTENTS and (total := sum(map(words, MANUAL.glob("guide/*.md")))) > GUIDE_WORDS:
        yield f"{total} words are more than the {GUIDE_WORDS} of the guide"


names = subprocess.check_output(["git", "ls-files", "-z"], cwd=ROOT, text=True).split("\0")
found = [f"FAIL {name}: {fault}" for name in names if (ROOT / name).is_file() for fault in faults(ROOT / name)]
sys.exit("\n".join(found) or 0)
