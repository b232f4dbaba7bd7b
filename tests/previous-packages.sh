#!/bin/sh
# Makes the Debian packages of an earlier release by its own scripts, with the unoptimised programs of previous.sh, and keeps them beside
# those.
#   previous-packages.sh [COMMIT]    as for previous.sh. The release must be 0.4.0 or newer
set -eu
cd "$(dirname "$0")/.."
commit=${1:-previous}
[ "$commit" != previous ] || commit=$(grep -v '^#' tests/previous | sed -n 1p)
sh tests/previous.sh "$commit"
kept=$PWD/.lab/previous/$commit
exec 9<"$kept"
flock 9
[ ! -e "$kept/palisade.deb" ] || exit 0

source=$(mktemp -d)
trap 'rm -rf "$source"' EXIT
git init --quiet "$source"
git -C "$source" fetch --quiet --depth 1 "$PWD" "$commit"
cd "$source"
git checkout --quiet "$commit"
mkdir target
ln -s "$kept" target/debug
env -u CARGO_TARGET_DIR PALISADE_PROFILE=lab PALISADE_TESTS_BUILT=yes sh cross/deb.sh x86_64
for name in palisade-witness palisade; do
    cp target/debian/"$name"_*.deb "$kept/$name.new"
    mv "$kept/$name.new" "$kept/$name.deb"
done
