#!/bin/sh
# Makes a tarball with the agent, the witness and install.sh, for systems without a package.
#   sh cross/tar.sh [TARGET...]     x86_64, aarch64, armv7; all three unless named
# The tarballs are target/tar/*.tar.gz.
set -eu
cd "$(dirname "$0")/.."
out=${CARGO_TARGET_DIR:-target}
. cross/profile.sh
[ $# -gt 0 ] || set -- x86_64 aarch64 armv7

date=${SOURCE_DATE_EPOCH:-$(git log -1 --format=%ct)}
version=$(sed -n '/^\[workspace.package\]/,/^\[/s/^version = "\(.*\)"/\1/p' Cargo.toml)

sh cross/stage.sh "$@"
mkdir -p "$out/tar"
[ -n "$release" ] && level=9 || level=1
for machine; do
    case $machine in
    armv7) target=armv7-unknown-linux-gnueabihf ;;
    *) target=$machine-unknown-linux-musl ;;
    esac
    name=palisade-$version-$machine
    folder=$out/tar/$name
    rm -rf "$folder"
    mkdir "$folder"
    install -m 755 cross/install.sh "$folder"
    cp -r "$out/$target/$agent_profile/package/root" "$folder/palisade"
    cp -r "$out/$target/board/package/root" "$folder/palisade-witness"
    tar -C "$out/tar" --sort=name --mtime="@$date" --owner=0 --group=0 --numeric-owner -c "$name" | gzip -n$level >"$folder.tar.gz"
    rm -rf "$folder"
    echo "$folder.tar.gz"
done
