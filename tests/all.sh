#!/bin/sh
# The tests. It installs what is missing, compiles, and only then runs the tests that have clocks. It goes on after a failure.
#   sh tests/all.sh --quick    before a commit: format, clippy, unit and device tests, and three scenarios
#   sh tests/all.sh            that, a sample of the simulation with its mutants, and scenarios of the main capabilities
#   sh tests/all.sh --system   the rest for every change: the other scenarios, packages, machines, guests, the previous release
#   sh tests/all.sh --deep     both with the programs of a release, large samples, other architectures, and the benchmarks
set -u
cd "$(dirname "$0")/.." || exit 1
case "$*" in
    '') tier=usual ;;
    --quick | --system | --deep) tier=${1#--} ;;
    *) echo "all.sh: \`$*\` is not a valid option. Valid are --quick, --system and --deep" >&2; exit 2 ;;
esac
if [ "$(id -u)" != 0 ]; then
    echo "all.sh: run this as root, because it installs packages and creates network namespaces. \`cargo test\` needs neither" >&2
    exit 2
fi
. tests/steps.sh

target=${CARGO_TARGET_DIR:-target}
# The same for all that is built here, so that it is built once.
export CARGO_INCREMENTAL=0 CARGO_TERM_COLOR=never
deep= cases=64 PALISADE_PROFILE=lab
case $tier in
    quick | usual) lab=$target/debug/lab ;;
    system) lab=$target/packed/lab ;;
    deep) lab=$target/shipped/lab deep=yes cases=2000 PALISADE_PROFILE=dist ;;
esac
export PALISADE_PROFILE PROPTEST_CASES="${PROPTEST_CASES:-$cases}"
# The example runs in guests. The other examples are benchmarks.
targets="--lib --bins --tests --example reservations"
# The packages are built for musl, whose types differ. The tests are built for this machine's C library, so clippy reads the code for musl.
musl=$(uname -m)-unknown-linux-musl
export "CC_$(uname -m)_unknown_linux_musl=cc"
# These tests only compute, and have no clock.
pure='package(/^palisade-(proto|ladder|libvirt|drbd|config|core|fuzz|simulation)$/)'

quick_scenarios="silent-death-three silent-death-two-witness operator-drains"
# With these, each capability in README.md has one scenario, except DRBD and rolling updates, which need guests or machines.
# The longest ones come first.
usual_scenarios="site-link-breaks drills copy-setup planned-stop notifications backup-files live-migration web-api $quick_scenarios"
long_scenarios="copy-rolled-back copy-repairs web-page cold-start-staggered backup-database-apart web-fleet web-confirm split-two-witness-gone site-database site-drills site-gone"
# An emulated guest takes a whole processor.
guest_scenarios="backup-guest-damage guest-state guest-care guest-second-host guest-devices guest-other-disks"
deep_scenarios="web-month web-many web-large web-fleet-large major-upgrade mixed-versions-older backup-upgrade-older"
deep_machines="guide guests services postgres-17 from-nothing two-sites drill-limits mail-postfix from-repository update ansible"

# others FOLDER NAME...: the scenarios in tests/FOLDER, except these.
others() {
    folder=$1
    shift
    (cd "tests/$folder" && ls -d -- */) | tr -d / | grep -vxF "$(printf '%s\n' "$@")"
}

# shellcheck disable=SC2086 # lists of names and options, here and below
machines=$(others machines $deep_machines)

build() {
    cargo build --locked $targets --message-format=json-render-diagnostics >"$work/tests.json"
}

# Builds the packages, and puts their programs beside a copy of the lab, which takes its programs from there.
pack() {
    sh cross/deb.sh x86_64 && sh cross/rpm.sh x86_64 && sh cross/tar.sh x86_64 || return 1
    rm -rf "${lab%/*}"
    mkdir -p "${lab%/*}"
    built=$target/x86_64-unknown-linux-musl
    cp "$target/debug/lab" "$built/board/package/root/usr/bin/"* "$built/$PALISADE_PROFILE/package/root/usr/bin/"* "${lab%/*}"
}

# `cargo build` and `cargo test` share their crates only while both select the same features.
has_one_set_of_features() {
    for edges in normal,build normal,build,dev; do
        cargo tree --locked --workspace --edges $edges --prefix none --format '{p} {f}' | sed 's/ (\*)$//' | sort -u >"$work/$edges"
        [ -s "$work/$edges" ] || return 1
    done
    ! comm -23 "$work/normal,build" "$work/normal,build,dev" | sed 's/^/error: a dev-dependency adds a feature to /' | grep .
}

nextest() {
    cargo nextest run --locked --config-file tests/nextest.toml --tests --run-ignored all "$@"
}

compile_usual() {
    # `cargo fmt` does not see files that a macro declares.
    step "format" sh -c 'cargo fmt --all --check && find agent -path "*/commands/*.rs" -exec rustfmt --check {} +'
    step "links" python3 tests/links.py
    step "structure" sh tests/structure.sh
    step "one set of features" has_one_set_of_features
    step "clippy" cargo clippy --locked --workspace --all-targets --target "$musl" -- -D warnings
    step "systemd units" sh systemd/check.sh
    if [ $tier = quick ]; then
        step "unit tests of the pure crates" nextest -E "$pure - package(palisade-simulation)"
    else
        step "unit tests of the pure crates, simulation and exploration" nextest -E "$pure"
        [ -n "$deep" ] || step "mutants" "$target/debug/mutants"
    fi
}

# The downloads and the compilers, side by side.
compile_system() {
    (
        step "images of machines and guests" "$target/debug/lab" images $machines ${deep:+$deep_machines}
        step "a guest with UEFI and a TPM" sh tests/guests/writer/build.sh
        step "tools" sh tests/tool.sh cargo-deny
        step "dependencies: licences, sources, bans" cargo deny --locked check bans licenses sources
        # The advisory database is fetched from the network; a machine that cannot reach it says so and is not counted.
        if cargo deny --locked fetch db >/dev/null 2>&1; then
            step "dependencies: advisories" cargo deny --locked check advisories
        else
            echo "NOT CHECKED: advisories about dependencies, because their database cannot be reached" >>"$work/notes"
        fi
    ) &
    downloads=$!
    # A shell of its own, so that no step counts the processor time of the downloads.
    (
        step "the previous release: build" sh tests/previous.sh
        step "packages" pack
        step "the witness for a board: build" sh cross/build.sh --no-sbom --only witness aarch64
        # With the environment that `cargo clippy` has set, no crate is checked again.
        step "documentation" env RUSTDOCFLAGS="-D warnings" RUSTC_WORKSPACE_WRAPPER="$(rustc --print sysroot)/bin/clippy-driver" \
            CLIPPY_ARGS=-D__CLIPPY_HACKERY__warnings__CLIPPY_HACKERY__ \
            cargo doc --locked --workspace --lib --bins --target "$musl" --no-deps --document-private-items
        step "protocol without std, on a Cortex-M4" cargo build --locked -p palisade-proto --no-default-features --target thumbv7em-none-eabihf
    )
    wait $downloads
}

compile_deep() {
    step "the release 49751942: build" sh tests/previous.sh 49751942c2afe7f5cd028b1c5141d1195874609f
    step "PostgreSQL 17: build" sh tests/postgres.sh
    step "an S3 server" sh -c 'test -x .lab/s3/bin/weed || micromamba create --quiet --yes --prefix "$PWD/.lab/s3" --channel conda-forge seaweedfs'
    step "simulation: build" cargo build --locked --profile sim -p palisade-simulation
    step "mutants" "$target/sim/mutants" --search
    step "simulation: 20000 histories" "$target/sim/sim" --seeds 0..20000
    step "simulation: 300 histories in which no host may be fenced" "$target/sim/sim" --seeds 0..300 --plot harmless
    step "simulation: 5000 histories with two sites" "$target/sim/sim" --seeds 0..5000 --plot sites
    step "simulation: 5000 histories with two larger sites" "$target/sim/sim" --seeds 0..5000 --plot large-sites
    step "simulation: 5000 histories with two sites and short watchdogs" "$target/sim/sim" --seeds 0..25000 --plot sites --short-watchdogs
    step "simulation: 5000 histories with guests" "$target/sim/sim" --seeds 0..5000 --plot guests
    step "simulation: 20000 histories with failing disks" "$target/sim/sim" --seeds 0..20000 --plot disks
    step "simulation: 100000 histories with copied guests" "$target/sim/sim" --seeds 0..100000 --plot copied-guests
    step "simulation: 100000 forecasts" "$target/sim/sim" --seeds 0..100000 --plot forecast
    step "simulation: 900 stories of two sites" "$target/sim/sim" --stories 900
    step "simulation: recovery times" "$target/sim/sim" --recovery 1000
    step "exploration of all scenes" "$target/sim/explore"
    step "notes and plans: 10000 histories" env PALISADE_HISTORIES=0..10000 cargo nextest run --locked safe_1_no_history
    step "fuzzing" sh tests/fuzz.sh 120
}

labs_usual() {
    # They mostly wait for other programs.
    step "unit and device tests" nextest -E "not $pure" --test-threads "$(($(nproc) * 4))"
    [ $tier = quick ] && scenarios=$quick_scenarios || scenarios=$usual_scenarios
    step "scenarios" "$lab" scenario $scenarios
}

labs_system() {
    # The long ones come first, so that short ones fill the end.
    set -- "databases --rounds 4 --only-faults --slack 20s" "sites"
    for name in $long_scenarios $machines $(others scenarios $usual_scenarios $long_scenarios $guest_scenarios $deep_scenarios clock-wrong); do
        set -- "$@" "play $name"
    done
    step "scenarios, machines and rounds of faults" "$lab" together "$@"
    # Its wrong clock is a library's doing, and the agent of a release is static.
    step "scenarios: a wrong clock" "$target/debug/lab" scenario clock-wrong
    step "systemd units: duties" sh systemd/duties.sh "${lab%/*}"
    # Emulated processors take all that there is, so no other lab runs beside them.
    step "scenarios: guests" "$lab" scenario --jobs 2 $guest_scenarios
    step "guests" "$lab" guests
    step "a board" sh cross/test.sh refuses board
}

labs_deep() {
    step "long scenarios" "$lab" scenario --jobs 1 $deep_scenarios
    step "long machines" "$lab" machines --jobs 3 $deep_machines
    step "Ansible: the oldest and the newest version" python3 tests/ansible/inventories.py "${lab%/*}"
    step "scenarios: PostgreSQL 17" env PG=17 "$lab" scenario --jobs 4 $(cd tests/scenarios && ls -d copy-*)
    step "restores that are broken off" "$lab" backups --broken 100
    step "drills that are interrupted" "$lab" drills --count 100
    step "drills of a broken service" "$lab" verdicts --count 50
    step "a plan whose host dies" "$lab" plans
    step "copied databases: faults" "$lab" databases --rounds 4 --only-faults
    step "a site with an asynchronous copy is lost" "$lab" sites --async
    step "the power returns or fails at each second" "$lab" ups
    step "guests: 50 rounds" sh tests/guests/writer/rounds.sh "$lab" 50 1
    step "guests: UEFI and a TPM in restic" "$lab" play "$PWD/tests/guests/restic"
    step "guests: thirty on a lost host" sh -c "$lab play $PWD/tests/guests/many && cat .lab/many-guests"
    step "guests: DRBD" "$lab" guests drbd-rounds drbd-disks drbd-keeper drbd-scrub drbd-guest drbd-second-day drbd-rebuilt \
        drbd-guest-disks drbd-adding drbd-migrations
    step "guests: whole clusters" "$lab" guests storage-frozen fences-itself
    step "guests: a short watchdog, 30 rounds" "$lab" guests feeder-rounds
}

# These measure a time, or build for minutes on all processors, so nothing runs beside them.
benchmarks() {
    step "benchmark: the times that scenarios and machines name" env PALISADE_TIMED=1 "$lab" scenario --jobs 2 $machines \
        $(others scenarios $deep_scenarios clock-wrong)
    step "benchmark: the times that guests name" env PALISADE_TIMED=1 "$lab" guests --jobs 1
    step "the demonstration" sh tests/demo.sh
    step "other architectures, and the same bytes twice" sh cross/test.sh units lab same
    step "recovery budgets, and benchmarks of agent, witness and fence devices" "$lab" bench
    step "benchmark: Pacemaker" "$lab" bench --pacemaker
    step "benchmark: baselines" cargo run --quiet --locked --release -p palisade-core --example baselines
    step "benchmark: recordings" cargo nextest run --locked --release -p palisade-agent --run-ignored only --no-capture what_recording_a_step_costs
    step "benchmark: why, on a large journal" sh tests/journals/why-speed.sh "$target/shipped"
    step "benchmark: the pause of a migration" sh -c "$lab play $PWD/tests/guests/pause && cat .lab/migration-pause"
    step "benchmark: DRBD" "$lab" guests --jobs 1 drbd-speed drbd-many
    step "no suspicion on a busy machine" "$lab" quiet
    step "all disasters" "$lab" disasters
    step "drills: the outage beside another client" "$lab" verdicts --exact
    step "drills: real losses" "$lab" drills --losses 10
    step "benchmark: backups" "$lab" backups --speed 3
    step "benchmark: a long list of backups" sh tests/backups/list-speed.sh "$target/shipped"
    step "copied databases: 100 rounds" "$lab" databases --rounds 100
    step "copied databases: 100 rounds with PostgreSQL 17" env PG=17 "$lab" databases --rounds 100 --seed 2
    for option in hangs deaths=10 patroni=5 load=2048 restarts=5 throughput=5; do
        step "copied databases: ${option%=*}" "$lab" databases --$option
    done
}

# A shell reads a script as it goes on; as a function it is read whole, and may be edited meanwhile.
main() {
    case $tier in
        quick | usual) needs=tests parts=usual ;;
        system) needs=system parts=system ;;
        deep) needs=system parts="usual system deep" ;;
    esac
    say "installing what these tests need and this machine lacks, and building"
    # The installation waits for the network and the disk, so the build begins beside it.
    early=
    if command -v cargo >/dev/null && command -v cc >/dev/null; then
        step "build" build &
        early=$!
    fi
    sh tests/setup.sh $needs </dev/null || { echo "0 passed, 1 failed"; exit 1; }
    if [ -n "$early" ]; then wait "$early"; else step "build" build; fi || sum_up
    # Machines and guests find their programs by it.
    export PALISADE_TESTS_BUILT="$work/tests.json"
    for part in $parts; do "compile_$part"; done
    for part in $parts; do "labs_$part"; done
    case $tier in
        quick) echo "not run: the simulation and more scenarios (without an option), the system tests (--system), long tests (--deep)" ;;
        usual) echo "not run: the system tests (--system), and long tests and benchmarks (--deep)" ;;
        system) echo "not run: the tests of \`sh tests/all.sh\`, and long tests and benchmarks (--deep)" ;;
    esac >>"$work/notes"
    [ -z "$deep" ] || benchmarks
    sum_up
}
show_progress &
# A shell handles a signal only when its foreground command has ended.
main &
wait $!
exit
