#!/bin/sh
# rounds.sh LAB ROUNDS SEED: the scenario guest-state with drawn rounds. Each round changes the guest and makes a key. Then the guest moves,
# is stopped, or loses its host 200 ms after the key, which is the time for saving it. Some hosts die before they have saved a snapshot.
set -eu
folder=$(mktemp -d)/guest-rounds
trap 'rm -rf "${folder%/*}"' EXIT
cp -r "$(dirname "$0")/../../scenarios/guest-state" "$folder"
sed -i '/^# The guest is protected/,$d' "$folder/steps"
awk -v rounds="$2" -v seed="$3" '
function run(host, words) { printf "on %s run \"%s\"\n", host, words }
function round(host, words) { run(host, "$LAB_TESTS/guests/writer/round " words) }
BEGIN {
    srand(seed)
    split("snapshot snapshot commit disk edit", changes)
    on = "a"; other["a"] = "b"; other["b"] = "a"
    for (number = 1; number <= rounds; number++) {
        change = changes[1 + int(rand() * 5)]
        if (change == "disk" && ++disks > 7) change = "edit"
        printf "wait armed a b within 60s\nwait guest vm running on %s with failover to %s as seen by a within 60s\n", on, other[on]
        way = rand()
        round(on, change (way < 0.6 ? " key" : " saved key"))
        if (way < 0.4) {
            run(on, "palisade workload move vm --reason test")
            on = other[on]
        } else if (way < 0.6) {
            run(on, "palisade workload stop vm --reason test --yes && palisade workload start vm --reason test")
            on = "a"
        } else {
            print "pass 200ms"
            if (way >= 0.9) round(on, "unsaved")
            printf "kill %s\n", on
            if (way >= 0.9) round(other[on], "repair")
            printf "wait guest vm running on %s within 60s\nboot %s\n", other[on], on
            run(on, "$LAB_TESTS/guests/libvirt start")
            on = other[on]
        }
        round(on, "check")
    }
    run(on, "sort -n /srv/waited >$LAB_TESTS/../.lab/guest-state-saved-ms")
}' >>"$folder/steps"
"$1" play "$folder"
