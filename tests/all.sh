#!/bin/sh
# All tests: installs what is missing, then runs every step. Goes on after a failure. The last lines name what was left out, the last one
# counts, and the exit status is 0 only when nothing failed.
#   sh tests/all.sh --quick   before a commit: format, lints, unit tests and a few scenarios
#   sh tests/all.sh           for every change: every kind of check, with small samples
#   sh tests/all.sh --deep    for a change of the core, and for a release: all that exists, with the programs of a release
set -u
cd "$(dirname "$0")/.." || exit 1
quick= deep=
case "$*" in
    '') ;;
    --quick) quick=yes ;;
    --deep) deep=yes ;;
    *) echo "all.sh: \`$*\` is not a valid option. Valid are --quick and --deep" >&2; exit 2 ;;
esac
began=$(date +%s)
# The same for all that is built here, so that it is built once.
export CARGO_INCREMENTAL=0 CARGO_TERM_COLOR=never
[ -z "$deep" ] && cases=64 || cases=2000
[ -z "$deep" ] && PALISADE_PROFILE=lab || PALISADE_PROFILE=dist
export PALISADE_PROFILE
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
trap 'end $$; rm -rf "$work"' EXIT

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

# A step that `--quick` leaves out.
usual() {
    if [ -z "$quick" ]; then step "$@"; else echo "$1" >>"$work/without-usual"; fi
}

# A step that only `--deep` runs.
deep() {
    if [ -n "$deep" ]; then step "$@"; else echo "$1" >>"$work/without-deep"; fi
}

# left_out FILE HEADING
left_out() {
    [ ! -e "$work/$1" ] || { echo "$2:" && sort "$work/$1" | paste -sd ';' | sed 's/;/; /g' | fold -sw 140 | sed 's/^/    /'; }
}

# One side says that something is there, the other one waits for it.
mkfifo "$work/built" "$work/previous" "$work/shipped" "$work/packed" "$work/scenarios" "$work/images" "$work/pages" "$work/rounds"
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
    built=$target/x86_64-unknown-linux-musl
    cp "$target/debug/lab" "$built/board/palisade-witness" "$target/shipped" || return 1
    for program in palisade palisade-agent palisade-jobs palisade-web; do
        cp "$built/$PALISADE_PROFILE/$program" "$target/shipped" || return 1
    done
}

# What a step's command is run by: nothing, or `yielding`.
beside=

# Runs a command that yields the processors to the tests beside it. Linux shares them between sessions first, and only within a session by
# priority; each service of a machine is a session. So the command gets one of its own, with a small share.
yielding() {
    setsid --wait nice -n 10 sh -c 'echo 10 >/proc/self/autogroup; exec "$@"' sh "$@"
}

lab=$target/shipped/lab
long_machines="guests services postgres-17 from-nothing two-sites drills mail-postfix from-repository update ansible"
# shellcheck disable=SC2086 # a list of names
machines=$(cd tests/machines && ls -d -- */ | tr -d / | grep -vxF "$(printf '%s\n' $long_machines)")

# The longest chain, so it begins first, and goes before the other builds: scenarios, machines and guests wait for it.
packing() {
    usual "packages" shipped
    there shipped
    usual "packages for other systems" sh -c "sh cross/rpm.sh x86_64 && sh cross/tar.sh x86_64"
    there packed
    beside=yielding
    # shellcheck disable=SC2086 # a list of names
    usual "images of machines and guests" "$lab" images $machines
    there images
    usual "the witness for a board: build" sh cross/build.sh --no-sbom --only witness aarch64
    [ -n "$deep" ] || echo "the programs of a release: link-time optimisation, size limits, lists of libraries" >>"$work/without-deep"
}

# The emulated processors of the guests take all that there is. Beside other labs, both would miss their time-outs.
emulating() {
    await scenarios
    [ -z "$deep" ] && broken=2 || broken=100
    usual "restores that are broken off" "$lab" backups --broken $broken
    # Most of its time is the wait for the watchdogs. The lab itself forwards the frames between the sites, so it needs a session of its own.
    usual "a site is lost, and comes back" setsid --wait "$lab" sites
    deep "a site with an asynchronous copy is lost" setsid --wait "$lab" sites --async
    usual "copied databases: faults" "$lab" databases --rounds 4 --only-faults
    await pages
    await packed
    await images
    # shellcheck disable=SC2086 # a list of names
    usual "machines" "$lab" machines --jobs 3 $machines
    # shellcheck disable=SC2086 # a list of names
    deep "machines: $long_machines" "$lab" machines --jobs 3 $long_machines
    await rounds
    usual "guests" "$lab" guests
    deep "guests: DRBD" "$lab" guests drbd-rounds drbd-disks drbd-keeper drbd-scrub drbd-guest drbd-adding drbd-migrations
}

# What computes. It lets the tests that wait for a peer or a time-out go first: a compiler beside them would disturb them.
computing() {
    beside=yielding
    # `cargo fmt` does not see files that a macro declares.
    step "format" sh -c 'cargo fmt --all --check && find agent -path "*/commands/*.rs" -exec rustfmt --check {} +'
    step "links" python3 tests/links.py
    usual "the agent of the previous version: build" sh tests/previous.sh
    there previous
    # Its long parts take one processor each, so they begin beside the others.
    usual "simulation: build" cargo nextest run --no-run --locked --cargo-profile sim -p palisade-simulation --features mutants
    step "clippy" cargo clippy --quiet --locked --workspace --all-targets -- -D warnings
    # With the environment that `cargo clippy` has set, and the features that an example selects, no crate is checked again.
    usual "documentation" env RUSTDOCFLAGS="-D warnings" RUSTC_WORKSPACE_WRAPPER="$(rustc --print sysroot)/bin/clippy-driver" \
        CLIPPY_ARGS=-D__CLIPPY_HACKERY__warnings__CLIPPY_HACKERY__ \
        cargo doc --quiet --locked --workspace --lib --bins --example reservations --no-deps --document-private-items
    usual "protocol without std, on a Cortex-M4" \
        cargo build --quiet --locked -p palisade-proto --no-default-features --target thumbv7em-none-eabihf
    usual "tools" sh tests/tool.sh cargo-deny
    usual "dependencies: licences, sources, bans" cargo deny --locked check bans licenses sources
    # The advisory database is fetched from the network; a machine that cannot reach it says so and is not counted.
    if [ -n "$quick" ] || cargo deny --locked fetch db >/dev/null 2>&1; then
        usual "dependencies: advisories" cargo deny --locked check advisories
    else
        echo "dependencies: advisories (the advisory database cannot be reached)" >>"$work/unchecked"
    fi
    usual "simulation and exploration" cargo nextest run --locked --cargo-profile sim -p palisade-simulation --features mutants \
        --no-fail-fast --status-level all
    usual "mutants" "$target/sim/mutants" ${deep:+--search}
    # With `-p`, the libraries would get other features than in the unit tests, and would be built again.
    usual "mutants in regression tests" cargo nextest run --locked --features palisade-core/mutants --test regressions mutants::
    deep "simulation: 20000 histories" "$target/sim/sim" --seeds 0..20000
    deep "simulation: 300 histories in which no host may be fenced" "$target/sim/sim" --seeds 0..300 --plot harmless
    deep "simulation: 5000 histories with two sites" "$target/sim/sim" --seeds 0..5000 --plot sites
    deep "simulation: 5000 histories with two larger sites" "$target/sim/sim" --seeds 0..5000 --plot large-sites
    deep "simulation: 5000 histories with guests" "$target/sim/sim" --seeds 0..5000 --plot guests
    deep "simulation: 20000 histories with failing disks" "$target/sim/sim" --seeds 0..20000 --plot disks
    deep "simulation: 100000 histories with copied guests" "$target/sim/sim" --seeds 0..100000 --plot copied-guests
    deep "simulation: 100000 forecasts" "$target/sim/sim" --seeds 0..100000 --plot forecast
    deep "simulation: 900 stories of two sites" "$target/sim/sim" --stories 900
    deep "simulation: recovery times" "$target/sim/sim" --recovery 1000
    deep "exploration of all scenes" "$target/sim/explore"
    deep "fuzzing" sh tests/fuzz.sh 120
}

# What mostly waits: for a peer, a time-out, a boot. It goes before all that computes beside it, or it would be late.
waiting() {
    # As they were built: cargo would wait for the compilers of the other lane.
    step "unit and device tests" cargo nextest run --cargo-metadata "$work/packages.json" --binaries-metadata "$work/binaries.json" \
        --no-fail-fast --test-threads "$(($(nproc) * 4))" --status-level all
    # Its wrong clock is a library's doing, and the agent of the packages is static.
    step "scenarios: a wrong clock" "$target/debug/lab" scenario clock-wrong
    [ -z "$quick" ] || step "scenarios: a few" "$target/debug/lab" scenario silent-death-three silent-death-two-witness operator-drains
    deep "notes and plans: 10000 histories" env PALISADE_HISTORIES=0..10000 \
        cargo nextest run --cargo-metadata "$work/packages.json" --binaries-metadata "$work/binaries.json" safe_1_no_history
    step "units" sh systemd/check.sh
    await shipped
    await previous
    usual "a guest with UEFI and a TPM" sh tests/guests/writer/build.sh
    # Beside other labs, an emulated guest takes minutes to boot.
    usual "scenarios: guests" "$lab" scenario --jobs 2 guest-state guest-care
    # shellcheck disable=SC2046 # a list of names
    usual "scenarios" "$lab" scenario --jobs 8 $(cd tests/scenarios && ls -d -- */ | tr -d / | grep -vxE 'clock-wrong|guest-.*|web-.*|major-upgrade')
    there scenarios
    # A browser takes the processors that the hosts of other scenarios need.
    usual "scenarios: the page" "$lab" scenario --jobs 2 web-page web-fleet
    there pages
    deep "scenarios: a month of planned work, and 256 workloads on the page" "$lab" scenario --jobs 1 web-month web-many
    # The compilers beside it delay a takeover.
    usual "copied databases" "$lab" databases --rounds 6 --slack 20s
    deep "PostgreSQL 17: build" sh tests/postgres.sh
    # shellcheck disable=SC2046 # a list of names
    deep "scenarios: PostgreSQL 17" env PG=17 "$lab" scenario --jobs 4 $(cd tests/scenarios && ls -d copy-*)
    deep "guests: 50 rounds" sh tests/guests/writer/rounds.sh "$lab" 50 1
    deep "guests: UEFI and a TPM in restic" "$lab" play "$PWD/tests/guests/restic"
    deep "guests: thirty on a lost host" sh -c "$lab play $PWD/tests/guests/many && cat .lab/many-guests"
    deep "scenarios: a major upgrade" "$lab" scenario major-upgrade
    [ -z "$deep" ] && drills=3 steps=3,6 || drills=100 steps=1,2,3,4,5,6,7,8,9,10
    usual "drills that are interrupted" "$lab" drills --count $drills
    [ -z "$deep" ] && verdicts=2 || verdicts=50
    usual "drills of a broken service" "$lab" verdicts --count $verdicts
    deep "the power returns or fails at each second" "$lab" ups
    usual "a plan whose host dies" "$lab" plans --steps $steps
    usual "disasters" "$lab" disasters "database: corrupted" partition
    usual "units: duties" sh systemd/duties.sh "$target/shipped"
    there rounds
    usual "a board" sh cross/test.sh refuses board
}

# What measures a time, or builds for minutes on all processors. Nothing runs beside it.
alone() {
    deep "the demonstration" sh tests/demo.sh
    deep "other architectures, and the same bytes twice" sh cross/test.sh units lab same
    deep "recovery budgets, and benchmarks of agent, witness and fence devices" "$lab" bench
    deep "benchmark: Pacemaker" "$lab" bench --pacemaker
    deep "benchmark: baselines" cargo run --quiet --locked --release -p palisade-core --example baselines
    deep "benchmark: recordings" cargo nextest run --locked --release -p palisade-agent --run-ignored only --no-capture what_recording_a_step_costs
    deep "benchmark: why, on a large journal" sh tests/journals/why-speed.sh "$target/shipped"
    deep "benchmark: the pause of a migration" sh -c "$lab play $PWD/tests/guests/pause && cat .lab/migration-pause"
    deep "benchmark: DRBD" "$lab" guests --jobs 1 drbd-speed drbd-many
    deep "no suspicion on a busy machine" "$lab" quiet
    deep "all disasters" "$lab" disasters
    deep "drills: the outage beside another client" "$lab" verdicts --exact
    deep "drills: real losses" "$lab" drills --losses 10
    deep "benchmark: backups" "$lab" backups --speed 3
    deep "benchmark: a long list of backups" sh tests/backups/list-speed.sh "$target/shipped"
    deep "copied databases: 100 rounds" "$lab" databases --rounds 100
    deep "copied databases: 100 rounds with PostgreSQL 17" env PG=17 "$lab" databases --rounds 100 --seed 2
    for option in hangs deaths=10 load=2048 restarts=5 throughput=5; do
        deep "copied databases: ${option%=*}" "$lab" databases --$option
    done
}

# A shell reads a script as it goes on; as a function it is read whole, and may be edited meanwhile.
main() {
    # The installation waits for the network and the disk, so the build begins beside it. Without the benchmarks, which are examples.
    build="cargo test --no-run --quiet --locked --lib --bins --tests"
    early=
    if command -v cargo >/dev/null && command -v cc >/dev/null; then
        step "tests and programs: build" $build &
        early=$!
    fi
    step "setup" sh tests/setup.sh "$([ -z "$quick" ] && echo all || echo quick)" || { end $$; echo "0 passed, 1 failed"; exit 1; }
    packing &
    lanes=$!
    if [ -n "$early" ]; then wait "$early"; else step "tests and programs: build" $build; fi
    cargo metadata --format-version 1 --locked >"$work/packages.json" 2>"$work/tests.err"
    cargo nextest list --locked --lib --bins --tests --list-type binaries-only --message-format json >"$work/binaries.json" \
        2>>"$work/tests.err"
    # Machines and guests take their programs by it, and do not wait for a compiler that is at work.
    $build --message-format=json >"$work/tests.json" 2>"$work/tests.err" &&
        cargo build --quiet --locked --example reservations --message-format=json >>"$work/tests.json" 2>>"$work/tests.err" &&
        export PALISADE_TESTS_BUILT="$work/tests.json"
    there built
    for lane in computing waiting emulating; do
        $lane &
        lanes="$lanes $!"
    done
    # shellcheck disable=SC2086 # numbers of processes
    wait $lanes
    alone

    echo
    echo "seconds of each step, total and CPU:"
    sort -k 3nr "$work/steps" | awk '{ all = $3; busy = $4; $1 = $2 = $3 = $4 = ""; printf "%6d%6d%s\n", all, busy, $0 }'
    echo "the ten slowest tests:"
    # `PASS [ 1.234s] (1/9) NAME`, and `PASS NAME (1.2 s)`.
    sed -nE -e 's/^ *PASS \[ *([0-9.]+)s\] (\([ 0-9/]+\) )?(.*)/\1 \3/p' -e 's/^ *PASS (.*) \(([0-9.]+) s\).*/\2 \1/p' "$work/tests" |
        sort -nr | head -n 10 | awk '{ seconds = $1; $1 = ""; printf "%6.1f%s\n", seconds, $0 }'
    [ ! -e "$work/failures" ] || printf 'what failed:\n%s\n' "$(cat "$work/failures")"
    left_out without-usual "left out, and run without --quick"
    left_out without-deep "left out, and run with --deep"
    left_out unchecked "NOT CHECKED"
    [ ! -e "$work/failures" ] || grep -E '^ *FAIL' "$work/failures" | head -n 5
    echo "all in $((($(date +%s) - began + 30) / 60)) minutes"
    awk '{ passed += $1; failed += $2 } END { printf "%d passed, %d failed\n", passed, failed; exit failed > 0 }' "$work/steps"
}
main
exit
