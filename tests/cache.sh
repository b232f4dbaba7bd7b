#!/bin/sh
# Keeps what does not change with the code outside the checkout, so that a fresh clone need not build it again. Deleting the cache is safe
# while no test runs. It is $XDG_CACHE_HOME/palisade-tests, by default in ~/.cache.
#   cache.sh link                 makes the folders of .lab that have images, tools and earlier releases links into the cache
#   cache.sh save-libraries       stores the compiled crates of other projects
#   cache.sh restore-libraries    begins a checkout that has built nothing yet with them
set -eu
cd "$(dirname "$0")/.."
cache=${XDG_CACHE_HOME:-$HOME/.cache}/palisade-tests
target=${CARGO_TARGET_DIR:-target}

# cargo checks each crate itself, so the name only has to make a hit likely.
libraries() {
    echo "$cache/libraries-$({ rustc -vV && cat Cargo.lock Cargo.toml tests/cache.sh /etc/os-release; } | sha256sum | cut -c 1-12).tar"
}

case ${1-} in
    link)
        mkdir -p .lab
        for folder in board guests machines page postgres previous s3 venv; do
            [ -L ".lab/$folder" ] || [ ! -e ".lab/$folder" ] || continue
            mkdir -p "$cache/$folder"
            [ "$(readlink ".lab/$folder")" = "$cache/$folder" ] || ln -sfn "$cache/$folder" ".lab/$folder"
        done
        ;;
    save-libraries)
        archive=$(libraries)
        [ ! -e "$archive" ] || exit 0
        mkdir -p "$cache"
        rm -f "$cache"/libraries-*.tar
        trap 'rm -f "$archive.$$"' EXIT
        # Never a crate of this project: cargo compares its files by their times, and could take another checkout's build for this one's.
        # cargo also compares the times of the libraries, so the archive keeps fractions of seconds.
        (cd "$target" && for build in debug board ./*/debug ./*/board; do
            [ ! -d "$build/build" ] || find "$build/build" -mindepth 1 -maxdepth 1 ! -name '*palisade*'
        done | tar --create --format=posix --files-from=-) >"$archive.$$"
        mv "$archive.$$" "$archive"
        ;;
    restore-libraries)
        command -v rustc >/dev/null && archive=$(libraries) && [ -e "$archive" ] && [ ! -e "$target/debug" ] || exit 0
        mkdir -p "$target"
        tar --extract --file="$archive" --directory="$target" || { rm -f "$archive" && cargo clean; }
        ;;
    *) echo "usage: cache.sh link|save-libraries|restore-libraries" >&2; exit 2 ;;
esac
