#!/bin/sh
# The demonstration: installs what is missing, builds, pulls a cable, and lets a host hang in front of you.
#   sh tests/demo.sh [--records]    with --records, it also lists each step of the failover
set -eu
cd "$(dirname "$0")/.."
case "$*" in
    '' | --records) ;;
    *) echo "demo.sh: \`$*\` is not a valid option. The only option is --records" >&2; exit 2 ;;
esac
sh tests/setup.sh demo
# As tests/all.sh builds, so that it compiles none of these crates again.
export CARGO_INCREMENTAL=0
echo "Building the command line, the agent and the lab. Only the first run has to compile."
cargo build --locked --bin palisade --bin palisade-agent --bin lab
exec "${CARGO_TARGET_DIR:-target}/debug/lab" demo "$@"
