#!/bin/sh
# Builds the programs of an earlier release, for the scenarios that upgrade a cluster from it, or read what it has stored.
#   previous.sh [COMMIT]    by default, or with `previous`, the commit in tests/previous
# They are kept in .lab/previous. If they are there already, it does nothing.
set -eu
cd "$(dirname "$0")/.."
previous=$(grep -v '^#' tests/previous | sed -n 1p)
commit=${1:-previous}
[ "$commit" != previous ] || commit=$previous
dir=$PWD/.lab/previous
programs="palisade palisade-agent palisade-jobs palisade-web"
# One at a time: two checkouts share the folder.
mkdir -p "$dir"
exec 9<"$dir"
flock 9
missing=
for program in $programs; do
    [ -x "$dir/$commit/$program" ] || missing=yes
done
[ -n "$missing" ] || exit 0

if ! git cat-file -e "$commit^{commit}" 2>/dev/null; then
    # A shallow clone has this version alone.
    git fetch --quiet --depth 1 origin "$commit" || {
        echo "previous: commit $commit is missing, and \`git fetch\` cannot get it" >&2
        exit 1
    }
fi
echo "previous: building the programs of $(git log -1 --format='%h, %ad' --date=short "$commit") (takes minutes, once)"
rm -rf "$dir/source" "$dir/built"
mkdir -p "$dir/source" "$dir/$commit" "${CARGO_TARGET_DIR:-target}"
# With the time of now: cargo would take what it has built of an earlier release for newer than these files.
git archive "$commit" | tar -x --touch -C "$dir/source"
# Beside the unit tests, where the libraries are built already. The programs go to a folder of their own, since this version's have the same
# names.
target=$(cd "${CARGO_TARGET_DIR:-target}" && pwd)
set -- --config "build.build-dir='$target'"
# With a setting of its own, no crate of that release is taken for the one of the same name and version here. No simulation runs
# its engine, so none is optimised.
for crate in $(sed -n 's/^name = "\(palisade.*\)"$/\1/p' "$dir/source/Cargo.lock"); do
    set -- "$@" --config "profile.dev.package.$crate.codegen-units=15" --config "profile.dev.package.$crate.opt-level=0"
done
for setting in $(sed -n '/^\[profile.dev.package\]/,/^$/s/^\([a-z0-9-]*\.opt-level\) = /\1=/p' Cargo.toml | grep -v '^palisade'); do
    set -- "$@" --config "profile.dev.package.$setting"
done
for program in $programs; do
    set -- "$@" --bin "$program"
done
# The whole workspace and a small example select the same features of the libraries as the tests do, so no library is built again.
(cd "$dir/source" && CARGO_INCREMENTAL=0 cargo build --quiet --locked --example reservations --target-dir "$dir/built" "$@")
version=$(grep -v '^#' tests/previous | sed -n 2p)
if [ "$commit" = "$previous" ] && [ "$("$dir/built/debug/palisade" --version)" != "palisade $version" ]; then
    echo "previous: commit $commit does not have the version $version. Correct tests/previous" >&2
    exit 1
fi
for program in $programs; do
    mv "$dir/built/debug/$program" "$dir/$commit"
done
rm -rf "$dir/source" "$dir/built"
