#!/bin/sh
# Makes the Debian packages `palisade` and `palisade-witness` from the static programs, and has lintian look at them.
#   sh cross/deb.sh [TARGET...]     x86_64 (amd64), aarch64 (arm64), armv7 (armhf); all three unless named
# The packages are target/debian/*.deb. What is missing of cargo-deb and lintian is installed, and said.
set -eu
cd "$(dirname "$0")/.."
out=${CARGO_TARGET_DIR:-target}
. cross/profile.sh
[ $# -gt 0 ] || set -- x86_64 aarch64 armv7

fail() {
    echo "deb: $*" >&2
    exit 1
}

sh tests/tool.sh cargo-deb
sh tests/packages.sh deb lintian=lintian

# The same sources make the same packages.
SOURCE_DATE_EPOCH=${SOURCE_DATE_EPOCH:-$(git log -1 --format=%ct)}
export SOURCE_DATE_EPOCH
version=$(sed -n '/^\[workspace.package\]/,/^\[/s/^version = "\(.*\)"/\1/p' Cargo.toml)
maintainer=$(sed -n 's/^maintainer = "\(.*\)"/\1/p' agent/cli/Cargo.toml)

# Debian wants to know which package this is; CHANGELOG.md, which is written for its readers, lies beside it.
changelog() {
    printf '%s (%s-1) unstable; urgency=medium\n\n  * Version %s; changelog.gz describes the changes.\n\n -- %s  %s\n' \
        "$1" "$version" "$version" "$maintainer" "$(date -uR -d "@$SOURCE_DATE_EPOCH")" | gzip -9n
}

package() {
    name=$1 target=$2 profile=$3
    changelog "$name" >"$out/$target/$profile/package/changelog.Debian.gz"
    [ -n "$release" ] && fast= || fast=--fast
    cargo deb --quiet --no-build --no-strip $fast --package "$name" --target "$target" --profile "$profile" --output "$out/debian/" >/dev/null
}

sh cross/stage.sh "$@"
for machine; do
    case $machine in
    x86_64) target=x86_64-unknown-linux-musl architecture=amd64 ;;
    aarch64) target=aarch64-unknown-linux-musl architecture=arm64 ;;
    armv7) target=armv7-unknown-linux-gnueabihf architecture=armhf ;;
    esac
    package palisade "$target" "$agent_profile"
    package palisade-witness "$target" board
    for name in palisade palisade-witness; do
        file=$out/debian/${name}_$version-1_$architecture.deb
        lintian --allow-root --fail-on error,warning --tag-display-limit 0 "$file" || fail "lintian found errors in $file"
        echo "$file"
    done
done
