#!/bin/sh
# The demonstration: installs what is missing, builds, pulls a cable, and lets a host hang in front of you.
#   sh tests/demo.sh [--records]    with --records, it also lists every audit record of the failover
#   sh tests/demo.sh --stay         starts a cluster with its web UI, and opens a shell in which you break it yourself
set -eu
cd "$(dirname "$0")/.."
case "$*" in
    '' | --records) more= ;;
    --stay) more='--bin palisade-jobs --bin palisade-web' ;;
    *) echo "demo.sh: \`$*\` is not a valid option. Use --stay, --records or none" >&2; exit 2 ;;
esac
sh tests/setup.sh demo
[ "$*" != --stay ] ||
    sh tests/packages.sh setup nginx=nginx curl=curl '/usr/lib/postgresql/*/bin/postgres=postgresql' systemd-sysusers=systemd
# As tests/all.sh builds, so that it compiles none of these crates again.
export CARGO_INCREMENTAL=0
echo "Building Palisade and the lab. Only the first run has to compile."
# shellcheck disable=SC2086 # a list of options
cargo build --locked --bin palisade --bin palisade-agent --bin lab $more
exec "${CARGO_TARGET_DIR:-target}/debug/lab" demo "$@"
