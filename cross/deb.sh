#!/bin/sh
# Makes the Debian packages `palisade` and `palisade-witness` from the static programs.
#   sh cross/deb.sh [TARGET...]     x86_64 (amd64), aarch64 (arm64), armv7 (armhf); all three unless named
# The packages are target/debian/*.deb. lintian checks those of a release and of the tests, and is installed if it is missing.
set -eu
cd "$(dirname "$0")/.."
out=${CARGO_TARGET_DIR:-target}
. cross/profile.sh
[ $# -gt 0 ] || set -- x86_64 aarch64 armv7

fail() {
    echo "deb: $*" >&2
    exit 1
}

[ "$agent_profile" = local ] || sh tests/packages.sh deb lintian=lintian

# The same sources make the same packages.
SOURCE_DATE_EPOCH=${SOURCE_DATE_EPOCH:-$(git log -1 --format=%ct)}
export SOURCE_DATE_EPOCH
version=$(sed -n '/^\[workspace.package\]/,/^\[/s/^version = "\(.*\)"/\1/p' Cargo.toml)
maintainer=$(sed -n 's/^Maintainer: //p' cross/debian/palisade/control)
case $agent_profile in
dist) compression=-Zxz ;;
local) compression='-Zxz -z1' ;;
lab) compression=-Znone ;;
esac
# A package for the tests does not have the programs of a release. A unit test renders the manual pages in a hundredth of the time.
unchecked=
[ -n "$release" ] || unchecked="--dont-check-part binaries/prerequisites,binaries/spelling,libraries/embedded,documentation/manual
    --suppress-tags uses-no-compression-for-control-tarball,uses-no-compression-for-data-tarball"

# Debian wants to know which package this is; CHANGELOG.md, which is written for its readers, lies beside it.
changelog() {
    printf '%s (%s-1) unstable; urgency=medium\n\n  * Version %s; changelog.gz describes the changes.\n\n -- %s  %s\n' \
        "$1" "$version" "$version" "$maintainer" "$(date -uR -d "@$SOURCE_DATE_EPOCH")" | gzip -9n
}

# package NAME TRIPLE PROFILE FILE: packs what stage.sh has laid out, with Debian's own places and papers.
package() {
    name=$1 root=$out/$2/$3/package/debian
    progress "packing $name for $architecture"
    cp -a "$out/$2/$3/package/root" "$root"
    rm -r "$root/usr/share/licenses"
    [ ! -d "$root/usr/share/zsh" ] || mv "$root/usr/share/zsh/site-functions" "$root/usr/share/zsh/vendor-completions"
    changelog "$name" >"$root/usr/share/doc/$name/changelog.Debian.gz"
    cp cross/debian/copyright "$root/usr/share/doc/$name"
    install -D -m 644 "cross/debian/$name/lintian-overrides" "$root/usr/share/lintian/overrides/$name"
    chmod -R u=rwX,go=rX "$root"
    size=$(find "$root" -type f -printf '%s\n' | awk '{ kib += int(($1 + 1023) / 1024) } END { print kib }')
    mkdir "$root/DEBIAN"
    sed "/^Package:/a Version: $version-1\nArchitecture: $architecture\nInstalled-Size: $size" "cross/debian/$name/control" >"$root/DEBIAN/control"
    (cd "$root" && find usr -type f | LC_ALL=C sort | xargs md5sum) >"$root/DEBIAN/md5sums"
    for script in postinst prerm postrm; do
        sed -e "/^#UNIT#\$/{r cross/debian/unit/$script" -e 'd}' "cross/debian/$name/$script" | sed "s/@NAME@/$name/g" >"$root/DEBIAN/$script"
        chmod 755 "$root/DEBIAN/$script"
    done
    find "$root" -exec touch -d "@$SOURCE_DATE_EPOCH" {} +
    # shellcheck disable=SC2086 # options
    dpkg-deb --root-owner-group $compression --build "$root" "$4" >/dev/null
    rm -r "$root"
    # shellcheck disable=SC2086 # options
    [ "$agent_profile" = local ] ||
        lintian $unchecked --allow-root --fail-on error,warning --tag-display-limit 0 "$4" || fail "lintian found errors in $4"
    echo "$4"
}

umask 022
mkdir -p "$out/debian"
sh cross/stage.sh "$@"
for machine; do
    case $machine in
    x86_64) target=x86_64-unknown-linux-musl architecture=amd64 ;;
    aarch64) target=aarch64-unknown-linux-musl architecture=arm64 ;;
    armv7) target=armv7-unknown-linux-gnueabihf architecture=armhf ;;
    esac
    package palisade "$target" "$agent_profile" "$out/debian/palisade_$version-1_$architecture.deb"
    package palisade-witness "$target" board "$out/debian/palisade-witness_$version-1_$architecture.deb"
done
