#!/bin/sh
# Installs what the tests of the page need into .lab/page: the library that drives Chromium, axe, and Schemathesis.
set -eu
# Debian's own Node.js is older than this.
node_major=$(node --print 'parseInt(process.versions.node)' 2>/dev/null) || node_major=0
if [ "$node_major" -lt 26 ]; then
    echo "page: the tests of the web UI need Node.js 26 or newer, with npm. Install it from https://nodejs.org" >&2
    exit 1
fi
place=$(cd "$(dirname "$0")/../.." && pwd)/.lab/page
mkdir -p "$place"
# Its programs name this path, which has to outlive the checkout.
place=$(cd "$place" && pwd -P)
stamp="$(sha256sum <"$0"), $(/usr/bin/python3 --version)"
exec 9<"$place"
flock 9
[ "$(cat "$place/stamp" 2>/dev/null)" != "$stamp" ] || exit 0
npm install --prefix "$place" --silent --no-audit --no-fund --ignore-scripts axe-core@4.14.2 playwright-core@1.66.1
/usr/bin/python3 -m venv --clear "$place/venv"
"$place/venv/bin/pip" install --quiet --disable-pip-version-check schemathesis==4.32.5
echo "$stamp" >"$place/stamp"
