#!/bin/sh
# Installs what is missing of programs that come as crates: tool.sh NAME...
# Each is run for seconds, so it is built quickly, not to be quick.
set -eu

# A machine with micromamba gets the program ready-made from conda-forge, if that has it.
ready_made() {
    case $1 in cargo-deny | cargo-nextest | mdbook) ;; *) return 1 ;; esac
    home=${CARGO_HOME:-$HOME/.cargo}
    command -v micromamba >/dev/null 2>&1 && micromamba create --quiet --yes --prefix "$home/ready-made/$1" --channel conda-forge "$1" >/dev/null &&
        ln -sf "$home/ready-made/$1/bin/$1" "$home/bin/$1"
}

missing=
for tool; do
    command -v "$tool" >/dev/null 2>&1 || ready_made "$tool" || missing="$missing $tool"
done
[ -n "$missing" ] || exit 0
echo "tool: building$missing (takes minutes, once)"
unset RUSTFLAGS CARGO_ENCODED_RUSTFLAGS
export CARGO_PROFILE_RELEASE_OPT_LEVEL=0 CARGO_PROFILE_RELEASE_LTO=off CARGO_PROFILE_RELEASE_CODEGEN_UNITS=16 CARGO_PROFILE_RELEASE_DEBUG=0
# One folder for all: much of them is the same.
CARGO_TARGET_DIR=$(mktemp -d)
export CARGO_TARGET_DIR
trap 'rm -rf "$CARGO_TARGET_DIR"' EXIT
# shellcheck disable=SC2086 # a list of names
cargo install --quiet --locked $missing
