#!/bin/sh
# Builds the shipped programs, each as one static file, and checks that they are.
#   sh cross/build.sh [--no-sbom] [--only palisade|witness|witness-tls] [TARGET...]     aarch64, armv7, x86_64; all three unless said
# Installs what is missing and says so. The last lines name the files, as target/TRIPLE/PROFILE/NAME. The same commit gives the same
# bytes, in whatever folder it is built. With PALISADE_PROFILE=dist, each program contains a list of its libraries, and beside it lies
# NAME.cdx.json, its software bill of materials, unless --no-sbom comes first.
set -eu
cd "$(dirname "$0")/.."
folder=$(pwd -P)
out=${CARGO_TARGET_DIR:-target}

fail() {
    echo "cross: $*" >&2
    exit 1
}

. cross/profile.sh
# A test that asks for a static agent gets that of a release.
[ "$agent_profile" = local ] && static_profile=local quiet= || static_profile=dist quiet=--quiet
sbom=$release
if [ "${1-}" = --no-sbom ]; then
    sbom=
    shift
fi
only=
if [ "${1-}" = --only ]; then
    only=${2-}
    case $only in
        palisade | witness | witness-tls) shift 2 ;;
        *) fail "\"$only\" is not a valid value of --only. Valid are palisade, witness and witness-tls" ;;
    esac
fi
[ $# -gt 0 ] || set -- aarch64 armv7 x86_64
for target; do
    case $target in
        aarch64 | armv7 | x86_64) ;;
        *) fail "\"$target\" is not a valid target. Valid are aarch64, armv7 and x86_64" ;;
    esac
done

# Flags for the compiler, which take the place of RUSTFLAGS and of every configuration file's: with those the bytes would differ
# from machine to machine.
[ -z "${RUSTFLAGS-}${CARGO_ENCODED_RUSTFLAGS-}" ] || echo "cross: ignoring RUSTFLAGS"
unset RUSTFLAGS CARGO_ENCODED_RUSTFLAGS
separator=$(printf '\037')
flags=
flag() {
    flags="$flags${flags:+$separator}$1"
}
# Panics name source files: without the folders of this machine, and short.
cargo fetch $quiet --locked
sysroot=$(rustc --print sysroot)
cargo_home=${CARGO_HOME:-$HOME/.cargo}
flag "--remap-path-prefix=$sysroot=rust"
flag "--remap-path-prefix=$cargo_home=cargo"
for registry in "$cargo_home"/registry/src/*; do
    flag "--remap-path-prefix=$registry="
done
flag "--remap-path-prefix=$folder=."
common=$flags
if [ -z "${SOURCE_DATE_EPOCH-}" ]; then
    SOURCE_DATE_EPOCH=$(git log -1 --format=%ct 2>/dev/null) ||
        fail "cannot take the date from git. Set SOURCE_DATE_EPOCH"
fi
export SOURCE_DATE_EPOCH

# The one puts the list of all libraries into each program, where `cargo audit bin` reads it; the other writes it beside.
sh tests/tool.sh ${release:+cargo-auditable} ${sbom:+cargo-cyclonedx}
sh tests/packages.sh cross ${sbom:+jq=jq} readelf=binutils

wanted() {
    [ "${only:-$1}" = "$1" ]
}

made=
# One program: package, profile, file, and a feature, if any.
program() {
    package=$1
    profile=$2
    file=$out/$triple/$profile/$3
    feature=${4-}
    flags=$common
    case $triple in
        # Their places packed as bits: 2 KB instead of 40 in the witness. The linker for armv7 cannot.
        *-musl)
            flag -Clink-arg=--pack-dyn-relocs=relr
            # Functions with the same instructions exist only once.
            flag -Clink-arg=--icf=all
            ;;
        *-gnueabihf) flag -Ctarget-feature=+crt-static ;;
    esac
    if [ "$profile $target" = "board armv7" ]; then
        # Instructions of two bytes where they suffice, as in Debian's own programs for it. The compiler warns that this feature's name
        # may change; then the build fails.
        flag -Ctarget-feature=+thumb-mode
        flag -Awarnings
        flag -Cforce-unwind-tables=no
    elif [ "$target" != armv7 ]; then
        # By a path that is the same in every folder: the linker runs in the top one.
        flag -Clink-arg=-Tcross/no-unwinding.ld
        flag -Clink-arg=--no-eh-frame-hdr
    fi
    export CARGO_ENCODED_RUSTFLAGS="$flags"
    progress "compiling $3 for $target"
    # By itself: cargo joins the features of what it builds together, and the witness would get the agent's TLS.
    # No compiler here writes a date, and a new one would have all that stands on C built anew with each commit.
    env -u SOURCE_DATE_EPOCH $level cargo ${release:+auditable} build $quiet --locked --profile "$profile" --target "$triple" -p "$package" \
        ${feature:+--features "$feature"}
    built=$out/$triple/$profile/$package
    [ "$built" = "$file" ] || cp -p "$built" "$file"
    sh cross/elf.sh "$file" "$machine"
    if [ -n "$sbom" ] && [ -z "$(find "$file.cdx.json" -newer "$file" 2>/dev/null)" ]; then
        sh cross/sbom.sh "$package" "$triple" "$file.cdx.json" "$feature"
    fi
    made="$made$file
"
}

for target; do
    # Without optimisation, the agent is too large for the linker of armv7, and crashes when it starts.
    [ "$target" = armv7 ] && level=CARGO_PROFILE_LOCAL_OPT_LEVEL=s || level=
    # ring has C and assembler in it, which needs no C library.
    case $target in
        aarch64)
            triple=aarch64-unknown-linux-musl
            machine=AArch64
            sh tests/packages.sh cross aarch64-linux-gnu-gcc=gcc-aarch64-linux-gnu /usr/aarch64-linux-gnu/include/stdio.h=libc6-dev-arm64-cross
            export CC_aarch64_unknown_linux_musl=aarch64-linux-gnu-gcc
            export CARGO_TARGET_AARCH64_UNKNOWN_LINUX_MUSL_LINKER=rust-lld
            ;;
        armv7)
            # Rust has no ready-made musl for it: glibc, linked statically.
            triple=armv7-unknown-linux-gnueabihf
            machine=ARM
            sh tests/packages.sh cross arm-linux-gnueabihf-gcc=gcc-arm-linux-gnueabihf /usr/arm-linux-gnueabihf/include/stdio.h=libc6-dev-armhf-cross
            export CC_armv7_unknown_linux_gnueabihf=arm-linux-gnueabihf-gcc
            export CARGO_TARGET_ARMV7_UNKNOWN_LINUX_GNUEABIHF_LINKER=arm-linux-gnueabihf-gcc
            ;;
        x86_64)
            triple=x86_64-unknown-linux-musl
            machine="Advanced Micro Devices X86-64"
            sh tests/packages.sh cross cc=gcc
            export CC_x86_64_unknown_linux_musl=cc
            export CARGO_TARGET_X86_64_UNKNOWN_LINUX_MUSL_LINKER=rust-lld
            ;;
    esac
    if [ ! -d "$sysroot/lib/rustlib/$triple/lib" ]; then
        echo "cross: adding the Rust target $triple"
        rustup target add "$triple"
    fi
    # TLS first, since both come out of cargo under one name.
    if wanted witness-tls; then
        program palisade-witness board palisade-witness-tls tls
    fi
    if wanted witness; then
        program palisade-witness board palisade-witness
    fi
    if wanted palisade; then
        program palisade "$static_profile" palisade
        # Built by the same call.
        for name in palisade-agent palisade-jobs palisade-web; do
            built=$out/$triple/$static_profile/$name
            sh cross/elf.sh "$built" "$machine"
            made="$made$built
"
        done
    fi
done
printf %s "$made"
