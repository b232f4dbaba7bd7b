#!/bin/sh
# Times `palisade why` for a fence at the beginning of journals of 250 MiB. Host b has fenced a, and host c has to ask b.
# Run it as root: why-speed.sh [FOLDER WITH lab AND THE PROGRAMS]
set -eu
programs=$(cd "${1:-target/shipped}" && pwd)
scenario=$(mktemp -d /tmp/why-speed-XXXXXX)
trap 'sed "s/^/figure: /" "$scenario/times"; rm -r "$scenario"' EXIT
: >"$scenario/times"
cp "$(dirname "$0")/fill.py" "$scenario"
cat >"$scenario/hardware.toml" <<END
hosts = ["a", "b", "c"]
timing = { rejoin_hold = "4s" }
workload = [{ name = "db", hosts = ["a", "b"] }]
END
cat >"$scenario/measure" <<'END'
host=$1
peak() { awk '/VmHWM/ { print $2 }' "/proc/$(pidof palisade-agent)/status"; }
before=$(peak)
for command in "why a" "why db" "why" "audit export a"; do
    /usr/bin/time -a -o "${0%/*}/times" -f "on $host: palisade $command: %e s (%U + %S s of processor time), %M KiB" palisade $command >/dev/null
done
echo "on $host: the agent's peak memory went from $before to $(peak) KiB" >>"${0%/*}/times"
END
{
    echo "wait armed a b c within 60s
wait db runs on a within 30s
freeze a
wait db runs on b within 30s
wait view a b c on b within 90s"
    for host in b c; do
        echo "agent $host stop
on $host run \"python3 $scenario/fill.py /var/lib/palisade/journal 250\"
power-off $host
boot $host
agent $host start
wait view a b c on $host within 90s
wait armed a b c within 60s"
    done
    for host in a b c; do
        echo "on $host run \"sh $scenario/measure $host\"
expect why a on $host contains \"was fenced\""
    done
} >"$scenario/steps"
"$programs/lab" play "$scenario"
