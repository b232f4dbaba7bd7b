#!/bin/sh
# The rules of ARCHITECTURE.md and CONTRIBUTING.md that no lint can express. Each is a search that must find nothing.
cd "$(dirname "$0")/.." || exit 1
passed=0 failed=0

# rule SENTENCE PATTERN EXCEPT FOLDER...: no Rust file in the folders has the pattern, unless its path matches EXCEPT.
rule() {
    sentence=$1 pattern=$2 except=$3
    shift 3
    ls -d "$@" >/dev/null || exit 1
    if grep -rnE --include='*.rs' -e "$pattern" "$@" | grep -vE "^[^:]*($except)[^:]*:"; then
        echo "FAIL $sentence"
        failed=$((failed + 1))
    else
        passed=$((passed + 1))
    fi
}

tests='/tests/|/tests\.rs'
rule "only agent/libvirt names a guest to virsh" '--domain[" ]' "agent/libvirt/|$tests" agent
rule "only agent/drbd reads the state of DRBD" '"/proc/drbd"' "agent/drbd/|$tests" agent
rule "only agent/postgres names the files of its configuration" '"(postgresql\.auto\.conf|start\.conf|conf\.d/palisade-slots\.conf)"' \
    "agent/postgres/|$tests" agent
rule "only agent/libvirt reads the XML of a guest" 'roxmltree' "agent/libvirt/|/import/|/ocf\.rs|guests/src/requirements\.rs" agent
rule "only remote_tasks.rs sends a task to another host" '"remote"' "src/remote_tasks\.rs|$tests" agent/cli
# Code that two commands need is a module of agent/cli/src. The rules differ in how many `super::` lead from a file to the list of commands.
commands=agent/cli/src/commands
rule "no code imports a command by its full path" '\bcommands::[a-z{*]' '^$' agent/cli/src
rule "a command does not import another command" 'super::[a-z{]|^use super::\*' 'commands/(tests|manual)\.rs' $commands/*.rs
rule "a subcommand imports only from its own group" 'super::super::' '^$' $commands/*/*.rs
rule "a part of a subcommand imports only from its own group" 'super::super::super::' '^$' $commands
rule "only the command line uses the jobs" 'palisade_jobs' 'agent/(cli|jobs)/' agent
rule "only UpsStatus reads the status of a UPS" '"(OB|LB|FSD)"' 'probe/upsc\.rs' agent
rule "no program is run to delete files" '(new\(|\[)"(rm|shred|wipefs|lvremove|pg_dropcluster)"|--remove-all' "$tests" agent
# SAFE-14: agent/DESTROYING.md names each file that has another program destroy something, and each check of ownership.
listed=$(grep -oE '[a-z_/]+\.rs' agent/DESTROYING.md | sort -u | paste -sd '|')
rule "DESTROYING.md lists what other programs destroy" \
    '"(blkdiscard|create-md|invalidate|--discard-my-data|forget|unlock|expire|undefine|snapshot-delete|checkpoint-delete)"|\("pg_rewind"|drop table|select pg_drop_replication_slot\(\$' \
    "$listed|$tests" agent
rule "DESTROYING.md lists each check of ownership" 'impl.* (destroy::)?OwnershipCheck for' "$listed" agent
rule "a comment is clear without the one before it" '^\s*//[/!]? The same' '^$' agent fencing witness tests
rule "a type is named after what it holds" '\b(struct|enum) (Told|Said|Kept|Seen)\b' "$tests" agent
rule "the name of a time says what it is" 'const (LOOK|AGAIN|BEGINS|SETTLES|STAYS):' "$tests" agent
# The witness and the lab do not link agent/os, and have one lock function each.
rule "only palisade_os::sync handles a poisoned lock" 'PoisonError|\|[a-z_]+\| [a-z_]+\.into_inner\(\)' \
    "agent/os/src/sync\.rs|witness/mqtt/src/dns_cache\.rs|tests/src/lab/mod\.rs" agent fencing witness tests/src
rule "only palisade_os::time converts Unix timestamps" 'UNIX_EPOCH *([-+]|\.(elapsed|checked_))|duration_since\([A-Za-z:]*UNIX_EPOCH' \
    "agent/os/src/time\.rs|$tests" agent fencing
rule "only palisade_os::time converts a duration to milliseconds" 'as_millis\(\).*unwrap_or\(u64::MAX\)' \
    "agent/os/src/time\.rs|$tests" agent fencing
# agent/core lies below agent/client.
rule "only palisade_client::duration prints fractions of a second" 'ms(\.unsigned_abs\(\))? % 1_?000\b' \
    "agent/client/src/duration\.rs|agent/core/|$tests" agent fencing
# agent/config is pure, and only describes commands. The tests of the agent's D-Bus code check it against systemctl.
rule "only palisade_os::systemd names systemctl" '"systemctl"' \
    "agent/os/src/systemd\.rs|agent/config/|daemon/src/systemd\.rs|/on_systemd|$tests" agent fencing
# Bytes with separators, as in a MAC address or a fingerprint, are not plain hexadecimal.
rule "the crate hex encodes and decodes bytes" \
    '\{[a-z]*:02x\}"\)\)(\.collect(::<String>)?\(\)|$)|u8::from_str_radix\(&?[a-z]+(\[|\.get\().*, 16\)|to_digit\(16\)' \
    "agent/config/src/tests/" agent fencing tests/src
for name in $(sed -n 's/^|.*| `\([a-z0-9_/.-]*\)` |$/\1/p' SECURITY.md); do
    if [ -e "tests/$name" ] || grep -rqE --include='*.rs' "fn $name\(" agent fencing witness; then
        passed=$((passed + 1))
    else
        echo "FAIL SECURITY.md names the test $name, which does not exist"
        failed=$((failed + 1))
    fi
done
echo "$passed passed, $failed failed"
[ $failed = 0 ]
