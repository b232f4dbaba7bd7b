#!/bin/sh
# Tests what cross/build.sh builds, on this machine: foreign programs under QEMU, a board that boots, the same bytes twice.
#   sh cross/test.sh [CHECK...]     all unless some are named:
#     refuses    the checks of the files see what is wrong
#     sizes      per target: the sizes of the programs, and their budgets
#     units      the unit tests of the pure crates, as code for each foreign machine
#     lab        per target: two hosts and the witness in the lab; one host dies, the witness breaks the tie
#     board      the same with the witness on an emulated board that boots into it
#     same       another folder gives the same bytes
# For less of it: UNITS="armv7 aarch64", TARGETS="x86_64 armv7 aarch64", SAME="witness palisade". Root; installs what is missing and says so.
set -u
cd "$(dirname "$0")/.." || exit 1
[ $# -gt 0 ] || set -- refuses sizes units lab board same
for check; do
    case $check in
        refuses | sizes | units | lab | board | same) ;;
        *) echo "cross: \"$check\" is not a valid check" >&2; exit 2 ;;
    esac
done
{ sh tests/setup.sh demo && sh tests/packages.sh cross mosquitto=mosquitto; } || { echo "0 passed, 1 failed (setup)"; exit 1; }
: "${UNITS=armv7 aarch64}" "${TARGETS=x86_64 armv7 aarch64}" "${SAME=witness palisade}"
out=${CARGO_TARGET_DIR:-$PWD/target}
temporary=$(mktemp -d)
trap 'rm -rf "$temporary"' EXIT
trap 'exit 130' INT TERM
passed=0
failed=0

check() {
    name=$1
    shift
    start=$(date +%s)
    if "$@" >"$temporary/log" 2>&1; then
        passed=$((passed + 1))
        grep '^figure: ' "$temporary/log"
        echo "PASS $name ($(($(date +%s) - start)) s)"
    else
        failed=$((failed + 1))
        tail -n 60 "$temporary/log"
        echo "FAIL $name ($(($(date +%s) - start)) s)"
        return 1
    fi
}

need() {
    sh tests/packages.sh cross "$1=$2"
}

triple() {
    case $1 in
        aarch64 | x86_64) echo "$1-unknown-linux-musl" ;;
        armv7) echo armv7-unknown-linux-gnueabihf ;;
    esac
}

emulator() {
    case $1 in
        aarch64) command -v qemu-aarch64-static ;;
        armv7) command -v qemu-arm-static ;;
    esac
}

# The lab takes its programs from the folder where it lies itself. A foreign one is there as a script that runs it under QEMU, by a
# name that begins with `palisade`: the lab knows the agent's process by that.
in_lab() {
    target=$1
    folder=$out/cross/$target
    rm -rf "$folder" && mkdir -p "$folder" && cp "$out/debug/lab" "$folder" || return 1
    for file in "dist/palisade" "dist/palisade-agent" board/palisade-witness; do
        built=$out/$(triple "$target")/$file
        file=${file#*/}
        if [ "$target" = x86_64 ]; then
            cp "$built" "$folder/$file"
            continue
        fi
        cp "$built" "$folder/$file.$target"
        ln -s "$(emulator "$target")" "$folder/$file-in-qemu"
        printf '#!/bin/sh\nexec %s %s "$@"\n' "$folder/$file-in-qemu" "$folder/$file.$target" >"$folder/$file"
        chmod 755 "$folder/$file"
    done
    "$folder/lab" play silent-death-two-witness
}

# This machine's own agents, and a board that is the witness.
on_board() {
    folder=$out/cross/board
    sh cross/board/image.sh .lab/board && rm -rf "$folder" && mkdir -p "$folder" &&
        cp "$out/debug/lab" "$out/debug/palisade" "$out/debug/palisade-agent" .lab/board/kernel .lab/board/root.cpio "$folder" &&
        cp "$out/aarch64-unknown-linux-musl/board/palisade-witness" "$folder/palisade-witness.arm64" &&
        cp cross/board/witness "$folder/palisade-witness" &&
        "$folder/lab" play silent-death-two-witness
}

units() {
    target=$1
    upper=$(triple "$target" | tr 'a-z-' 'A-Z_')
    lower=$(triple "$target" | tr - _)
    case $target in
        aarch64) system=aarch64-linux-gnu debian=arm64 linker=rust-lld ;;
        armv7) system=arm-linux-gnueabihf debian=armhf linker=arm-linux-gnueabihf-gcc ;;
    esac
    compiler=$system-gcc
    need "$compiler" "gcc-$system" && need "/usr/$system/include/stdio.h" "libc6-dev-$debian-cross" || return 1
    [ -d "$(rustc --print sysroot)/lib/rustlib/$(triple "$target")/lib" ] || rustup target add "$(triple "$target")" || return 1
    sh tests/tool.sh cargo-nextest || return 1
    # Under QEMU a test cannot start itself again to be alone. With nextest it has a process of its own anyway.
    env "CARGO_TARGET_${upper}_RUNNER=$(emulator "$target")" "CC_$lower=$compiler" \
        "CARGO_TARGET_${upper}_LINKER=$linker" "CARGO_TARGET_${upper}_RUSTFLAGS=-Ctarget-feature=+crt-static" \
        PROPTEST_CASES="${PROPTEST_CASES:-32}" PALISADE_TEST_IS_ALONE=yes \
        cargo nextest run --no-fail-fast --locked --target "$(triple "$target")" -p palisade-proto -p palisade-ladder -p palisade-core \
        --features palisade-proto/seal --lib --tests
}

refuses() {
    # This machine's own `true` is for one machine, and not static.
    if sh cross/elf.sh /bin/true "no such machine" >"$temporary/refused" 2>&1; then
        echo "elf.sh accepted a program that is not static"
        return 1
    fi
    cat "$temporary/refused"
    grep -q "not for no such machine" "$temporary/refused" && grep -q "needs the interpreter" "$temporary/refused" &&
        ! sh cross/elf.sh README.md ARM
}

# fits TARGET FILE [BYTES_MAX]: prints the size for the record, and fails if it is above the budget.
fits() {
    bytes=$(stat -c %s "$out/$(triple "$1")/$2") || return 1
    echo "figure: ${2#*/} $bytes bytes"
    [ "$bytes" -le "${3:-$bytes}" ] || { echo "$2 may have at most $3 bytes"; return 1; }
}

# Only the witness, which runs on a small board, and the agent, which is locked in memory, have a budget.
sizes() {
    sh cross/build.sh --no-sbom "$1" || return 1
    [ "$1" = armv7 ] && witness_max=1200000 || witness_max=1000000
    status=0
    for file in "board/palisade-witness $witness_max" "board/palisade-witness-tls $((witness_max + 800000))" \
        "dist/palisade-agent 10050000" dist/palisade dist/palisade-jobs dist/palisade-web; do
        # shellcheck disable=SC2086 # a file, and its budget if it has one
        fits "$1" $file || status=1
    done
    return $status
}

# Another folder, with a target folder of its own.
same() {
    program=$1
    copy=$temporary/elsewhere
    if [ ! -d "$copy" ]; then
        mkdir "$copy" && git ls-files -z | xargs -0 cp --parents -t "$copy" || return 1
    fi
    file=x86_64-unknown-linux-musl/dist/palisade
    [ "$program" = palisade ] || file=x86_64-unknown-linux-musl/board/palisade-witness
    SOURCE_DATE_EPOCH=$(git log -1 --format=%ct)
    export SOURCE_DATE_EPOCH
    sh cross/build.sh --only "$program" x86_64 &&
        env -u CARGO_TARGET_DIR sh "$copy/cross/build.sh" --only "$program" x86_64 &&
        sha256sum "$out/$file" "$copy/target/$file" && cmp "$out/$file" "$copy/target/$file"
}

wanted() {
    case " $checks " in *" $1 "*) return 0 ;; esac
    return 1
}
checks=$*

if wanted refuses; then
    check "elf.sh rejects unsuitable programs" refuses
fi
if wanted sizes; then
    for target in $TARGETS; do
        check "$target: the witness and the agent are within their sizes" sizes "$target"
    done
fi
if wanted units; then
    need qemu-aarch64-static qemu-user-static
    for target in $UNITS; do
        check "$target: unit tests of the pure crates" units "$target"
    done
fi
# tests/all.sh has built the lab.
if { wanted lab || wanted board; } && [ -z "${PALISADE_TESTS_BUILT-}" ]; then
    check "build of the lab" cargo build --locked
fi
if wanted lab; then
    need qemu-aarch64-static qemu-user-static
    for target in $TARGETS; do
        check "$target: build of the agent" sh cross/build.sh --no-sbom --only palisade "$target" &&
            check "$target: build of the witness" sh cross/build.sh --no-sbom --only witness "$target" &&
            check "$target: a host dies, the witness breaks the tie" in_lab "$target"
    done
fi
if wanted board; then
    need qemu-system-aarch64 qemu-system-arm
    need cpio cpio
    check "aarch64: build of the witness" sh cross/build.sh --no-sbom --only witness aarch64 &&
        check "aarch64: the witness breaks the tie on an emulated board" on_board
fi
if wanted same; then
    for program in $SAME; do
        check "x86_64: $program is identical when built in another folder" same "$program"
    done
fi

echo "$passed passed, $failed failed"
[ "$failed" -eq 0 ]
