#!/bin/sh
# Installs SeaweedFS as the S3 server of this scenario. Debian does not have it.
set -eu
prefix=$(realpath -m "$(dirname "$0")/../../../.lab/s3")
[ ! -x "$prefix/bin/weed" ] || exit 0
# micromamba refuses a folder that exists.
rm -rf "$prefix"
micromamba create --quiet --yes --prefix "$prefix" --channel conda-forge seaweedfs
