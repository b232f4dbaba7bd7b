#!/bin/sh
# Installs what the tests of the page need into .lab/page: the library that drives Chromium, axe, and Schemathesis.
set -eu
place=$(cd "$(dirname "$0")/../.." && pwd)/.lab/page
mkdir -p "$place"
[ -d "$place/node_modules/axe-core" ] && [ -d "$place/node_modules/playwright-core" ] ||
    npm install --prefix "$place" --silent --no-audit --no-fund --ignore-scripts axe-core@4.14.1 playwright-core@1.66.1
if [ ! -x "$place/venv/bin/schemathesis" ]; then
    /usr/bin/python3 -m venv "$place/venv"
    "$place/venv/bin/pip" install --quiet --disable-pip-version-check schemathesis==4.32.5
fi
