#!/bin/sh
# Runs a command that sees PostgreSQL 17 of Debian 13 beside this machine's own version, in /usr/lib/postgresql, and has PG=17.
#   postgres.sh COMMAND...    `PG=17 lab ...` does this by itself
#   postgres.sh               only builds what is missing, in .lab/postgres
# The programs of Debian 13 need its C library, so they get its loader and its libraries. Only the command and its children see the mounts.
set -eu
here=$(cd "$(dirname "$0")" && pwd)
version=17
dir=$here/../.lab/postgres
tree=$dir/$(cat "$here/postgres.sh" "$here/machines/build.sh" | sha256sum | cut -c 1-12)
system=/usr/lib/postgresql/$version/system

build() {
    sh "$here/packages.sh" postgres patchelf=patchelf debootstrap=debootstrap >&2
    image=$(sh "$here/machines/build.sh" "$here/../.lab/machines" --suite trixie postgresql pgbackrest)
    new=$dir/new
    rm -rf "$new"
    mkdir -p "$new/lib/$version/system" "$new/share"
    cp -a "$image/usr/lib/postgresql/$version" "$new/lib/"
    cp -a "$image/usr/share/postgresql/$version" "$new/share/"
    # The pgBackRest of Debian 12 does not know this version.
    cp -a "$image/usr/bin/pgbackrest" "$new/"
    programs=$(cd "$image" && grep -IL . "usr/lib/postgresql/$version/bin/"* usr/bin/pgbackrest | sed 's|^|/|')
    # shellcheck disable=SC2086 # a list of files
    chroot "$image" sh -c 'ldd "$@" /usr/lib/postgresql/*/lib/*.so' sh $programs | grep '^[[:space:]]' | grep -o '/[^ ]*' | sort -u >"$new/libraries"
    while read -r library; do
        chroot "$image" cat "$library" >"$new/lib/$version/system/${library##*/}"
    done <"$new/libraries"
    chmod 755 "$new/lib/$version/system/"*
    loader=$(patchelf --print-interpreter "$new/pgbackrest")
    for program in $programs; do
        case $program in
            /usr/bin/*) program=$new/${program##*/} ;;
            *) program=$new/lib/${program#/usr/lib/postgresql/} ;;
        esac
        # Unlike a RUNPATH, an RPATH also holds for the libraries of libraries.
        patchelf --set-interpreter "$system/${loader##*/}" --force-rpath --set-rpath "$system" "$program"
    done
    for library in "$new/lib/$version/system/"* "$new/lib/$version/lib/"*.so; do
        [ -z "$(patchelf --print-rpath "$library")" ] || patchelf --remove-rpath "$library"
    done
    mv "$new" "$tree"
}

mkdir -p "$dir"
if [ ! -d "$tree" ]; then
    # One at a time: two labs may start together.
    exec 9>"$dir/lock"
    flock 9
    [ -d "$tree" ] || build
    exec 9>&-
fi
[ $# -gt 0 ] || exit 0

# shellcheck disable=SC2016 # for the inner shell
PG=${PG:-$version} exec unshare --mount --propagation slave sh -euc '
    tree=$1
    shift
    for kind in lib share; do
        for own in "/usr/$kind/postgresql/"*; do
            [ -d "$own" ] || continue
            mkdir -p "$tree/$kind/${own##*/}"
            mount --bind "$own" "$tree/$kind/${own##*/}"
        done
        mount --rbind "$tree/$kind" "/usr/$kind/postgresql"
    done
    [ ! -e /usr/bin/pgbackrest ] || mount --bind "$tree/pgbackrest" /usr/bin/pgbackrest
    exec "$@"' sh "$tree" "$@"
