#!/bin/sh
# The tests. It installs what is missing, compiles, and only then runs the tests that have clocks. It ends after a stage that has failed.
set -u
cd "$(dirname "$0")/.." || exit 1

usage() {
    cat <<'END'
usage: sh tests/all.sh [TIER] [--area NAME]... [--due] [--minutes N] [TEST...]

  --quick        before a commit: format, clippy, unit and device tests, and three scenarios
  (no option)    that, a sample of the simulation with its mutants, and scenarios of the main capabilities
  --gate         the rest of .ci/run: documentation, dependencies, and a fixed set of system tests
  --system       that, and the system tier
  --deep         everything, and the release tier, with the programs of a release. It needs many hours

These options run only a part of the list of `--system`, or of `--deep`. `cargo lab list` prints the list.
  --area NAME    the tests of this area
  --due          the tests that have not passed on this commit, by tests/results.tsv
  --minutes N    as many of those as fit into this time: the red ones, those that have never run, and then the oldest
  TEST...        these tests, of any tier
END
}
refuse() {
    printf 'all.sh: %s. `sh tests/all.sh --help` lists the options\n' "$*" >&2
    exit 2
}

# `part` has options and names for `lab list`.
tier= part= due= has_names=
while [ $# -gt 0 ]; do
    case $1 in
        --quick | --gate | --system | --deep)
            [ -z "$tier" ] || refuse "--$tier and $1 exclude each other"
            tier=${1#--}
            ;;
        --area | --minutes)
            case $1=${2-} in
                --area=[a-z]*) ;;
                --area=*) refuse "--area needs the name of an area" ;;
                --minutes= | --minutes=*[!0-9]*) refuse "--minutes needs a whole number" ;;
                *) due=--due ;;
            esac
            part="$part $1 $2"
            shift
            ;;
        --due) due=--due ;;
        -h | --help) usage && exit ;;
        -* | '') refuse "\`$1\` is not a valid option" ;;
        *) part="$part $1" has_names=yes ;;
    esac
    shift
done
part=$part${due:+ $due}
case ${tier:-readme}${part:+, a part} in
    quick) tiers=quick ;;
    readme) tier=readme tiers=quick,readme ;;
    gate) tiers=gate ;;
    system) tiers=gate,system ;;
    "readme, a part" | "system, a part") tier=system tiers=quick,readme,gate,system${has_names:+,release} ;;
    deep*) tiers=quick,readme,gate,system,release ;;
    *) refuse "--$tier always runs as a whole" ;;
esac
if [ "$(id -u)" != 0 ]; then
    echo "all.sh: run this as root, because it installs packages and creates network namespaces. \`cargo test\` needs neither" >&2
    exit 2
fi
. tests/steps.sh

mkdir -p "${CARGO_TARGET_DIR:-target}"
target=$(cd "${CARGO_TARGET_DIR:-target}" && pwd)
lab=$target/debug/lab
# The same for all that is built here, so that it is built once.
export CARGO_INCREMENTAL=0 CARGO_TERM_COLOR=never PROPTEST_CASES="${PROPTEST_CASES:-64}"
case $tier in
    quick | readme) needs=tests PALISADE_PROFILE=lab PALISADE_PROGRAMS=$target/debug ;;
    gate | system) needs=system PALISADE_PROFILE=lab PALISADE_PROGRAMS=$target/packed ;;
    deep) needs=system PALISADE_PROFILE=dist PALISADE_PROGRAMS=$target/shipped ;;
esac
export PALISADE_PROFILE PALISADE_PROGRAMS
# The packages are built for musl, whose types differ. The tests are built for this machine's C library, so clippy reads the code for musl.
musl=$(uname -m)-unknown-linux-musl
export "CC_$(uname -m)_unknown_linux_musl=cc"
# These tests only compute, and have no clock.
pure='package(/^palisade-(proto|ladder|libvirt|drbd|config|core|fuzz|simulation)$/)'
# Most tests wait for other programs. tests/nextest.toml gives the heavier ones more than one thread.
threads=$(($(nproc) * 4))

# runs TIER...: whether this run is the whole of one of these.
runs() {
    [ -z "$part" ] && case " $* " in *" $tier "*) ;; *) false ;; esac
}

build() {
    # The example runs in guests. The other examples are benchmarks.
    cargo build --locked --lib --bins --tests --example reservations --message-format=json-render-diagnostics >"$work/tests.json"
}

# Builds the packages, and puts their programs beside a copy of the lab, which takes its programs from there.
pack() {
    sh cross/deb.sh x86_64 || return 1
    # No test of the gate installs these.
    [ "$tier" = gate ] || { sh cross/rpm.sh x86_64 && sh cross/tar.sh x86_64; } || return 1
    rm -rf "$PALISADE_PROGRAMS"
    mkdir -p "$PALISADE_PROGRAMS"
    built=$target/x86_64-unknown-linux-musl
    cp "$lab" "$built/board/package/root/usr/bin/"* "$built/$PALISADE_PROFILE/package/root/usr/bin/"* "$PALISADE_PROGRAMS"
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

check_texts() {
    # `cargo fmt` does not see files that a macro declares.
    step "format" sh -c 'cargo fmt --all --check && find agent -path "*/commands/*.rs" -exec rustfmt --check {} +'
    step "links" python3 tests/links.py
    step "structure" sh tests/structure.sh
}

check_code() {
    step "one set of features" has_one_set_of_features
    step "clippy" cargo clippy --locked --workspace --all-targets --target "$musl" -- -D warnings
    step "systemd units" sh systemd/check.sh
    if [ "$tier" = quick ]; then
        step "unit tests of the pure crates" nextest -E "$pure - package(palisade-simulation)"
    else
        step "unit tests of the pure crates, simulation and exploration" nextest -E "$pure"
        step "mutants" "$target/debug/mutants"
    fi
}

check_dependencies() {
    step "tools" sh tests/tool.sh cargo-deny
    step "dependencies: licences, sources, bans" cargo deny --locked check bans licenses sources
    # The advisory database is fetched from the network; a machine that cannot reach it says so and is not counted.
    if cargo deny --locked fetch db >/dev/null 2>&1; then
        step "dependencies: advisories" cargo deny --locked check advisories
    else
        echo "NOT CHECKED: advisories about dependencies, because their database cannot be reached" >>"$work/notes"
    fi
}

check_documentation() {
    # With the environment that `cargo clippy` has set, no crate is checked again.
    step "documentation" env RUSTDOCFLAGS="-D warnings" RUSTC_WORKSPACE_WRAPPER="$(rustc --print sysroot)/bin/clippy-driver" \
        CLIPPY_ARGS=-D__CLIPPY_HACKERY__warnings__CLIPPY_HACKERY__ \
        cargo doc --locked --workspace --lib --bins --target "$musl" --no-deps --document-private-items
}

# The downloads and the compilers, side by side. Each side has a shell of its own, so that no step counts the processor time of the other.
prepare_system() {
    (
        # The programs under test are being packed meanwhile.
        # shellcheck disable=SC2086 # options and names, here and below
        step "images and earlier releases" env -u PALISADE_PROGRAMS "$lab" prepare --tier $tiers $part
        ! runs gate system deep || check_dependencies
    ) &
    downloads=$!
    (
        step "packages" pack
        ! runs gate system deep || check_documentation
    )
    wait $downloads
}

run_listed_tests() {
    [ "$tier" = deep ] || [ -n "$has_names" ] && profile=release || profile=suite
    # shellcheck disable=SC2086
    step "scenarios and other tests of the list" nextest --profile $profile --test-threads $threads -- --exact $listed
    for name in $listed; do
        sed -n "s/^ *late:/    ${name#*::}:/p" ".lab/logs/${name#*::}.log" 2>/dev/null
    done | cut -c -160 | sed '1i steps that were slower than they expect, which fails only in the release tier:' >>"$work/notes"
}

# A shell reads a script as it goes on; as a function it is read whole, and may be edited meanwhile.
main() {
    # Without apt, this names all that is missing, before anything is built.
    command -v apt-get >/dev/null && first=texts || first=$needs
    set_up $first
    ! runs quick readme deep || check_texts
    end_stage

    say "installing what these tests need and this machine lacks, and building"
    # The installation waits for the network and the disk, so the build begins beside it.
    (step "build" build && runs gate system deep && step "the previous release" sh tests/previous.sh) &
    building=$!
    set_up $needs
    wait $building
    end_stage
    # Machines and guests find their programs by it.
    export PALISADE_TESTS_BUILT="$work/tests.json"
    # shellcheck disable=SC2086
    listed=$("$lab" list --for-nextest --tier $tiers $part) || exit 2
    if [ $needs = system ]; then
        PALISADE_COMMIT=$("$lab" record --commit) && export PALISADE_COMMIT ||
            echo "NOT RECORDED: these results, because git does not know this folder" >>"$work/notes"
    fi
    # Only a part may be empty. A whole tier then fails, because nextest finds no test of this name.
    [ -n "$part" ] || listed=${listed:-none}
    if [ -z "$listed" ]; then
        echo "no test is due, or has these options" >>"$work/notes"
    else
        ! runs quick readme deep || check_code
        end_stage
        [ $needs = tests ] || prepare_system
        end_stage
        ! runs quick readme deep || step "unit and device tests" nextest -E "not $pure" --test-threads $threads
        end_stage
        run_listed_tests
    fi
    case $tier in
        quick | readme) echo "not run: see \`sh tests/all.sh --help\` for more tests" ;;
        *) "$lab" record ;;
    esac >>"$work/notes" 2>&1
    sum_up
}
show_progress &
# A shell handles a signal only when its foreground command has ended.
main &
wait $!
exit
