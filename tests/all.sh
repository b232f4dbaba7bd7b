#!/bin/sh
# All tests: installs what is missing, then runs every step. Goes on after a failure; the last line counts, and the exit status is 0 only
# when nothing failed.
#   sh tests/all.sh           simulation, exploration, mutants and fuzzing at the size for every change
#   sh tests/all.sh --deep    at the size for a change of the core, and for a release
set -u
cd "$(dirname "$0")/.." || exit 1
case "$*" in
    '') deep= ;;
    --deep) deep=yes ;;
    *) echo "all.sh: \`$*\` is not a valid option. The only one is --deep" >&2; exit 2 ;;
esac
began=$(date +%s)
# The same for all that is built here, so that it is built once.
export CARGO_INCREMENTAL=0 CARGO_TERM_COLOR=never
[ -z "$deep" ] && cases=64 || cases=2000
export PROPTEST_CASES="${PROPTEST_CASES:-$cases}"
target=${CARGO_TARGET_DIR:-target}
work=$(mktemp -d)

# What an interrupted run has started ends with it. Each process is stopped before its children are
# listed: else a lane would begin its next step meanwhile.
end() {
    for child in $(cat "/proc/$1/task"/*/children 2>/dev/null); do
        kill -STOP "$child" 2>/dev/null
        end "$child"
    done
    [ "$1" = $$ ] || kill -TERM "$1" 2>/dev/null
    [ "$1" = $$ ] || kill -CONT "$1" 2>/dev/null
}
trap 'end $$; rm -rf "$work"; exit 130' INT TERM HUP
trap 'rm -rf "$work"' EXIT

# The processor time of all children, in seconds, of what `times` wrote: its second line, `1m2.34s 0m5.67s`.
processor() {
    sed -n 2p "$1" | tr ms '  ' | awk '{ printf "%d", $1 * 60 + $2 + $3 * 60 + $4 }'
}

# One step: its name, and its command. What it printed is shown if it failed. A closing line `N passed, N failed` is added up; without one
# the step is one test.
step() {
    name=$1
    shift
    log=$(mktemp "$work/log-XXXXXX")
    start=$(date +%s)
    # Not in a `$(...)`: that is a process of its own, which has had no children.
    times >"$log.before"
    $beside "$@" >"$log" 2>&1 </dev/null
    status=$?
    times >"$log.after"
    seconds=$(($(date +%s) - start))
    passed=$(sed -n 's/^\(.* \)\{0,1\}\([0-9][0-9]*\) passed.*/\2/p' "$log" | tail -n 1)
    failed=$(sed -n 's/^\(.* \)\{0,1\}\([0-9][0-9]*\) failed.*/\2/p' "$log" | tail -n 1)
    if [ -z "$passed$failed" ]; then
        passed=$((status == 0))
    fi
    passed=${passed:-0} failed=${failed:-0}
    [ $status -eq 0 ] || [ "$failed" -gt 0 ] || failed=1
    echo "$passed $failed $seconds $(($(processor "$log.after") - $(processor "$log.before"))) $name" >>"$work/steps"
    grep -hoE '^ *PASS .*' "$log" >>"$work/tests"
    if [ "$failed" -gt 0 ]; then
        # In one piece, beside the other steps.
        printf '%s\n---- FAIL %s: %s passed, %s failed (%s s)\n' "$(grep -vE '^ *PASS ' "$log" | tail -n 200)" \
            "$name" "$passed" "$failed" "$seconds"
        # For the end of the run, which is all that some readers get.
        { echo "$name:" && grep -E -A 4 '^ *(FAIL|error)' "$log" | grep -v '^ *PASS ' | head -n 20 | cut -c -300; } >>"$work/failures"
        return 1
    fi
    echo "PASS $name: $passed ($seconds s)"
}

# One side says that something is there, the other one waits for it.
mkfifo "$work/tools" "$work/built" "$work/previous" "$work/shipped" "$work/packed" "$work/scenarios" "$work/machines"
there() {
    : >"$work/$1" &
}
await() {
    : <"$work/$1"
}

# The programs of the packages, and the lab beside them, which takes its programs from there. An agent as the tests build it is
# not optimised: several labs of them at a time keep two processors busy, and are late.
shipped() {
    sh cross/deb.sh x86_64 || return 1
    await built
    rm -rf "$target/shipped"
    mkdir -p "$target/shipped"
    cp "$target/debug/lab" "$target/x86_64-unknown-linux-musl/dist/palisade" "$target/x86_64-unknown-linux-musl/dist/palisade-agent" \
        "$target/x86_64-unknown-linux-musl/dist/palisade-jobs" "$target/x86_64-unknown-linux-musl/dist/palisade-web" \
        "$target/x86_64-unknown-linux-musl/board/palisade-witness" "$target/shipped"
}

# What a step's command is run by: nothing, or `yielding`.
beside=

# Runs a command that yields the processors to the tests beside it. Linux shares them between sessions first, and only within a session by
# priority; each service of a machine is a session. So the command gets one of its own, with a small share.
yielding() {
    setsid --wait nice -n 10 sh -c 'echo 10 >/proc/self/autogroup; exec "$@"' sh "$@"
}

# The longest chain, so it begins first, and goes before the other builds: scenarios, machines and guests wait for it, and it ends with an
# optimisation of the whole agent on one processor.
packing() {
    step "tools" sh tests/tool.sh cargo-auditable cargo-cyclonedx cargo-deb cargo-deny
    there tools
    step "packages" shipped
    there shipped
    step "packages for other systems" sh -c "sh cross/rpm.sh x86_64 && sh cross/tar.sh x86_64"
    there packed
    beside=yielding
    step "the witness for a board: build" sh cross/build.sh --no-sbom --only witness aarch64
}

# The emulated processors of the guests take all that there is. Beside the machines, both would miss their time-outs.
emulating() {
    await scenarios
    [ -z "$deep" ] && broken=2 || broken=100
    step "restores that are broken off" "$target/shipped/lab" backups --broken $broken
    # Most of its time is the wait for the watchdogs. The lab itself forwards the frames between the sites, so it needs a session of its own.
    step "a site is lost, and comes back" setsid --wait "$target/shipped/lab" sites
    [ -z "$deep" ] || step "the same with an asynchronous copy" setsid --wait "$target/shipped/lab" sites --async
    step "copied databases: faults" "$target/shipped/lab" databases --rounds 4 --only-faults
    await machines
    step "guests" "$target/shipped/lab" guests
}

# What computes. It lets the tests that wait for a peer or a time-out go first: a compiler beside them would disturb them.
computing() {
    beside=yielding
    # `cargo fmt` does not see files that a macro declares.
    step "format" sh -c 'cargo fmt --all --check && find agent -path "*/commands/*.rs" -exec rustfmt --check {} +'
    step "the agent of the previous version: build" sh tests/previous.sh
    there previous
    # Its long parts take one processor each, so they begin beside the others.
    step "simulation: build" cargo nextest run --no-run --locked --cargo-profile sim -p palisade-simulation --features mutants
    step "clippy" cargo clippy --quiet --locked --workspace --all-targets -- -D warnings
    step "documentation" env RUSTDOCFLAGS="-D warnings" \
        cargo doc --quiet --locked --workspace --no-deps --document-private-items
    step "protocol without std, on a Cortex-M4" \
        cargo build --quiet --locked -p palisade-proto --no-default-features --target thumbv7em-none-eabihf
    await tools
    step "dependencies: licences, sources, bans" cargo deny --locked check bans licenses sources
    # The advisory database is fetched from the network; a machine that cannot reach it says so and is not counted.
    if cargo deny --locked fetch db >/dev/null 2>&1; then
        step "dependencies: advisories" cargo deny --locked check advisories
    else
        echo "NOT CHECKED dependencies: advisories (the advisory database cannot be reached)"
    fi
    step "simulation and exploration" cargo nextest run --locked --cargo-profile sim -p palisade-simulation --features mutants \
        --no-fail-fast --status-level all
    step "mutants" "$target/sim/mutants" ${deep:+--search}
    step "mutants in regression tests" cargo nextest run --locked -p palisade-core --features mutants --test regressions mutants::
    if [ -n "$deep" ]; then
        step "simulation: 20000 histories" "$target/sim/sim" --seeds 0..20000
        step "simulation: 300 histories in which no host may be fenced" "$target/sim/sim" --seeds 0..300 --plot harmless
        step "simulation: 5000 histories with two sites" "$target/sim/sim" --seeds 0..5000 --plot sites
        step "simulation: 900 stories of two sites" "$target/sim/sim" --stories 900
        step "exploration" "$target/sim/explore"
        step "fuzzing" sh tests/fuzz.sh 120
    fi
}

# What mostly waits: for a peer, a time-out, a boot. It goes before all that computes beside it, or it would be late.
waiting() {
    # As they were built: cargo would wait for the compilers of the other lane.
    step "unit and device tests" cargo nextest run --cargo-metadata "$work/packages.json" --binaries-metadata "$work/binaries.json" \
        --no-fail-fast --test-threads "$(($(nproc) * 4))" --status-level all
    # Its wrong clock is a library's doing, and the agent of the packages is static.
    step "scenarios: a wrong clock" "$target/debug/lab" scenario clock-wrong
    step "units" sh systemd/check.sh
    await shipped
    await previous
    # shellcheck disable=SC2046 # a list of names
    step "scenarios" "$target/shipped/lab" scenario --jobs 8 $(cd tests/scenarios && ls -d -- */ | tr -d / | grep -vxE 'clock-wrong|web-.*|major-upgrade')
    # A browser takes the processors that the hosts of other scenarios need.
    step "scenarios: the page" "$target/shipped/lab" scenario --jobs 2 web-page web-fleet
    there scenarios
    # The compilers beside it delay a takeover.
    step "copied databases" "$target/shipped/lab" databases --rounds 6 --slack 20s
    if [ -n "$deep" ]; then
        step "PostgreSQL 17: build" sh tests/postgres.sh
        # shellcheck disable=SC2046 # a list of names
        step "scenarios: PostgreSQL 17" env PG=17 "$target/shipped/lab" scenario --jobs 4 $(cd tests/scenarios && ls -d copy-*)
        step "copied databases: PostgreSQL 17" env PG=17 "$target/shipped/lab" databases --rounds 20 --seed 2 --slack 20s
        step "scenarios: a major upgrade" "$target/shipped/lab" scenario major-upgrade
    fi
    [ -z "$deep" ] && drills=3 steps=3,6 || drills=100 steps=1,2,3,4,5,6,7,8,9,10
    step "drills that are interrupted" "$target/shipped/lab" drills --count $drills
    step "a plan whose host dies" "$target/shipped/lab" plans --steps $steps
    # The name of each disaster has a colon.
    step "disasters" "$target/shipped/lab" disasters "database: corrupted" partition ${deep:+:}
    step "units: duties" sh systemd/duties.sh "$target/shipped"
    await packed
    # shellcheck disable=SC2046 # a list of names; those that are left out take minutes
    step "machines" "$target/shipped/lab" machines --jobs 3 \
        $(cd tests/machines && ls -d -- */ | tr -d / | grep -vxE "${deep:+nothing but }(services|postgres-17|from-nothing|two-sites)")
    there machines
    # The rest of it builds agent and witness for each architecture, some of it twice: `sh cross/test.sh`.
    step "a board" sh cross/test.sh refuses board
}

# A shell reads a script as it goes on; as a function it is read whole, and may be edited meanwhile.
main() {
    step "setup" sh tests/setup.sh all || { echo "0 passed, 1 failed"; exit 1; }
    packing &
    lanes=$!
    # Without the benchmarks, which are examples.
    step "tests and programs: build" cargo nextest run --no-run --locked --lib --bins --tests
    cargo metadata --format-version 1 --locked >"$work/packages.json" 2>"$work/tests.err"
    cargo nextest list --locked --lib --bins --tests --list-type binaries-only --message-format json >"$work/binaries.json" \
        2>>"$work/tests.err"
    # Machines and guests take their programs by it, and do not wait for a compiler that is at work.
    cargo test --no-run --quiet --locked --lib --bins --tests --message-format=json >"$work/tests.json" 2>"$work/tests.err" &&
        cargo build --quiet --locked --example reservations --message-format=json >>"$work/tests.json" 2>>"$work/tests.err" &&
        export PALISADE_TESTS_BUILT="$work/tests.json"
    there built
    for lane in computing waiting emulating; do
        $lane &
        lanes="$lanes $!"
    done
    # shellcheck disable=SC2086 # numbers of processes
    wait $lanes

    echo
    echo "seconds of each step, total and CPU:"
    sort -k 3nr "$work/steps" | awk '{ all = $3; busy = $4; $1 = $2 = $3 = $4 = ""; printf "%6d%6d%s\n", all, busy, $0 }'
    echo "the ten slowest tests:"
    # `PASS [ 1.234s] (1/9) NAME`, and `PASS NAME (1.2 s)`.
    sed -nE -e 's/^ *PASS \[ *([0-9.]+)s\] (\([ 0-9/]+\) )?(.*)/\1 \3/p' -e 's/^ *PASS (.*) \(([0-9.]+) s\).*/\2 \1/p' "$work/tests" |
        sort -nr | head -n 10 | awk '{ seconds = $1; $1 = ""; printf "%6.1f%s\n", seconds, $0 }'
    [ ! -e "$work/failures" ] || printf 'what failed:\n%s\n' "$(cat "$work/failures")"
    echo "all in $((($(date +%s) - began + 30) / 60)) minutes"
    awk '{ passed += $1; failed += $2 } END { printf "%d passed, %d failed\n", passed, failed; exit failed > 0 }' "$work/steps"
}
main
exit
