#!/bin/sh
# rounds.sh LAB ROUNDS SEED: the scenario backup-guest-changes with drawn rounds. In each, the guest writes, and is saved. In between, it
# migrates, gets a snapshot, loses its host, or has a backup that is broken off. At the end, each listed backup is restored and compared.
set -eu
folder=$(mktemp -d)/backup-rounds
trap 'rm -rf "${folder%/*}"' EXIT
cp -r "$(dirname "$0")/../scenarios/backup-guest-changes" "$folder"
printf '\n[fencing]\nafter_off = "off"\nbudget = 31\nbudget_window = "10s"\nquarantine_after = 0\n' >>"$folder/hardware.toml"
sed -i '/^#/,$d' "$folder/steps"
awk -v rounds="$2" -v seed="$3" '
function run(words) { printf "on %s run \"%s\"\n", on, words }
function draw(count) { return int(rand() * count) }
# Any sector but the first ones, from which the guest boots.
function write(disk, kind) {
    disk = draw(2)
    kind = draw(6)
    kind = kind == 0 ? "discard" : kind == 1 ? "write\\ -z" : "write\\ -P\\ " 1 + draw(255)
    return sprintf("io %d %s\\ %d\\ %d", disk, kind, 512 * (128 + draw(disk ? 22000 : 63000)), 512 * (1 + draw(2048)))
}
BEGIN {
    srand(seed)
    guest = "$LAB_TESTS/backups/guest "
    on = "a"; other["a"] = "b"; other["b"] = "a"
    for (number = 1; number <= rounds; number++) {
        run(guest write())
        way = draw(12)
        if (way <= 1) printf "wait armed a b within 60s\nwait guest vm running on %s with failover to %s within 60s\n", on, other[on]
        if (way == 0) {
            run("palisade workload move vm --reason test")
            on = other[on]
        } else if (way == 1) {
            printf "kill %s\nwait guest vm running on %s within 60s\nboot %s\n", on, other[on], on
            run("$LAB_TESTS/guests/libvirt start")
            on = other[on]
        } else if (way == 2) {
            run(guest "before-restic \047kill -KILL $PPID; exit 1\047 && ! palisade backup run vm")
            printf "wait %s succeeds \"! virsh -q backup-dumpxml vm\" within 20s\n", on
        } else if (way == 3) {
            run(guest "before-restic \047virsh -q domjobabort vm; while virsh -q backup-dumpxml vm; do :; done\047 && ! palisade backup run vm")
        } else if (way == 4) {
            run("virsh -q snapshot-create-as vm round" number " --disk-only --no-metadata && " guest write())
            run("for disk in vda vdb; do virsh -q blockcommit vm $disk --active --pivot || exit; done")
        } else if (way <= 7) {
            run(guest "before-restic $LAB_TESTS\047/backups/guest " write() "\047")
        }
        run(guest write() " && " guest "save && ! grep warning /run/output")
    }
    for (number = 0; number <= rounds; number += 3) run(guest "compare " number " " number + 3)
    run("test $(ls /srv/compared-* | wc -l) = " rounds " && cp /srv/outputs $LAB_TESTS/../.lab/backup-rounds")
}' >>"$folder/steps"
"$1" play "$folder"
