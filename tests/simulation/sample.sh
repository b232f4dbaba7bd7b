#!/bin/sh
# Simulates one of the large samples that a release has to pass.
#   sample.sh NAME [FIRST_SEED]
set -eu
first=${2:-0}
seeds() {
    echo "--seeds $first..$((first + $1))"
}
case $1 in
    all) options=$(seeds 20000) ;;
    harmless) options="$(seeds 300) --plot $1" ;;
    sites | large-sites | guests | lost-storage) options="$(seeds 5000) --plot $1" ;;
    single | forecast) options="$(seeds 100000) --plot $1" ;;
    disks | power-dip | silent-standby) options="$(seeds 20000) --plot $1" ;;
    # 100,000 seeds of these take over an hour of processor time, so each has four pieces.
    borne.[1-4] | delayed.[1-4] | copied-guests.[1-4] | generations.[1-4])
        first=$((first + ${1#*.} * 25000))
        options="$(seeds 25000) --plot ${1%.*}"
        ;;
    # One seed in five has such watchdogs.
    short-watchdogs) options="$(seeds 25000) --plot sites --short-watchdogs" ;;
    stories) options="--stories 900" ;;
    recovery) options="--recovery 1000" ;;
    *) echo "sample.sh: \`$1\` is not a valid sample. tests/suite.toml names them" >&2; exit 2 ;;
esac
# shellcheck disable=SC2086 # a list of options
exec cargo run --locked --profile sim -p palisade-simulation --bin sim -- $options
