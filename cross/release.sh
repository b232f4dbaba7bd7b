#!/bin/sh
# Builds a release into target/palisade-VERSION: all packages, the witness with TLS, the manual as a site, and their checksums.
#   sh cross/release.sh [TARGET...]     x86_64, aarch64, armv7; all three unless named
set -eu
cd "$(dirname "$0")/.."
[ $# -gt 0 ] || set -- x86_64 aarch64 armv7
version=$(sed -n '/^\[workspace.package\]/,/^\[/s/^version = "\(.*\)"/\1/p' Cargo.toml)
folder=${CARGO_TARGET_DIR:-target}/palisade-$version
# The folder gets its name only when it is complete.
new=$folder.new
rm -rf "$new"
mkdir -p "$new"

site=$(sh cross/manual.sh)
tar -C "$(dirname "$site")" --sort=name --mtime="@${SOURCE_DATE_EPOCH:-$(git log -1 --format=%ct)}" --owner=0 --group=0 --numeric-owner \
    -I 'gzip -9n' -cf "$new/palisade-$version-manual.tar.gz" manual
for machine; do
    for kind in deb rpm tar; do
        [ "$kind $machine" != "rpm armv7" ] || continue
        made=$(sh "cross/$kind.sh" "$machine")
        echo "$made" | grep -E '^[^:]*\.(deb|rpm|tar\.gz)$' | xargs -d '\n' cp -t "$new"
    done
    made=$(sh cross/build.sh --only witness-tls "$machine")
    cp "$(echo "$made" | tail -n 1)" "$new/palisade-witness-tls-$version-$machine"
done
(cd "$new" && sha256sum palisade* >SHA256SUMS)
rm -rf "$folder"
mv "$new" "$folder"
echo "$folder"
