#!/bin/sh
# Makes the manual as a static site with search, in target/manual. Its contents are those of agent/manual/README.md.
set -eu
cd "$(dirname "$0")/.."
sh tests/tool.sh mdbook >&2
site=$(realpath -m "${CARGO_TARGET_DIR:-target}/manual")
book=$(mktemp -d)
trap 'rm -rf "$book"' EXIT

mkdir "$book/src"
# The pages link to these files too.
(cd agent && cp -r --parents manual monitoring daemon/doc web/openapi.yaml "$book/src")
cat >"$book/book.toml" <<'END'
[book]
title = "Palisade"

[build]
create-missing = false
# They would rename README.md, and not the links to it.
use-default-preprocessors = false
END
{
    echo '[Contents](manual/README.md)'
    sed -n '/^## Guide/,/^## Examples/p' agent/manual/README.md | sed '$d' | grep -oE '^## .*|\[[^]]*\]\([^)]*\.md\)' |
        sed 's/^## /\n# /; s|^\(\[.*\](\)|- \1manual/|'
} >"$book/src/SUMMARY.md"
mdbook build --dest-dir "$site" "$book" >&2
# mdBook copies the first page to the top, where its links lead nowhere.
echo '<!DOCTYPE html><title>Palisade</title><meta http-equiv="refresh" content="0; url=manual/README.html">' >"$site/index.html"
echo "$site"
