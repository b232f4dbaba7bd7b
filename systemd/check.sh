#!/bin/sh
# Checks the units, users and directories of this folder. No systemd has to run for it: the tools read files.
#   sh systemd/check.sh          ends with `N passed, N failed`
# What the bounds of a unit leave possible is tried by duties.sh.
set -u
cd "$(dirname "$0")" || exit 1
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
passed=0
failed=0

# Passes if the words are none.
silent() {
    if [ -z "$2" ]; then
        passed=$((passed + 1))
        echo "PASS $1"
    else
        failed=$((failed + 1))
        echo "$2"
        echo "FAIL $1"
    fi
}

for tool in systemd-analyze systemd-sysusers systemd-tmpfiles; do
    if ! command -v "$tool" >/dev/null 2>&1; then
        echo "systemd: $tool is missing. Install the package systemd" >&2
        echo "0 passed, 1 failed"
        exit 1
    fi
done

# The exit status is 0 for a key that systemd does not know, so only silence counts. The programs need not be installed, and
# other units of this machine may have faults of their own.
verify() {
    sed -E 's,/usr/bin/palisade(-witness|-jobs|-web)?|/usr/lib/palisade/[a-z-]*,/bin/true,' "$1" >"$work/$1"
    systemd-analyze verify --man=no "$work/$1" 2>&1 | grep -F palisade
}

# How exposed a unit is, times ten: 0 is locked in, 100 is anything goes.
exposure() {
    said=$(systemd-analyze security --offline=yes --no-pager --threshold="$2" "$work/$1" 2>&1) || echo "$said" | tail -n 1
}

for unit in "palisade.service 46" "palisade-jobs.service 13" "palisade-job@.service 55" "palisade-web.service 15" "palisade-witness.service 13"; do
    name=${unit% *}
    most=${unit#* }
    silent "$name: systemd accepts it without warnings" "$(verify "$name")"
    silent "$name: exposure at most $((most / 10)).$((most % 10))" "$(exposure "$name" "$most")"
done

for name in palisade-again.service palisade-live-restore@.service palisade-plan@.service palisade-push@.service palisade-shutdown.service; do
    silent "$name: systemd accepts it without warnings" "$(verify "$name")"
done

for file in *.sysusers; do
    mkdir -p "$work/root/etc"
    silent "$file: makes its users" "$(systemd-sysusers --root="$work/root" "$PWD/$file" 2>&1 | grep -v '^Creating ')"
done
for file in *.tmpfiles; do
    silent "$file: makes its directories" "$(systemd-tmpfiles --create --root="$work/root" "$PWD/$file" 2>&1)"
done

echo "$passed passed, $failed failed"
[ "$failed" -eq 0 ]
