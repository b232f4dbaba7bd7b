# Read by the other scripts of this folder: whether they build a release, or packages for the tests.
# With PALISADE_PROFILE=lab, the agent's package gets the programs of `cargo build` by way of target/TRIPLE/lab. These are not optimised and
# not static, and the packages have no list of libraries. Never ship these packages.
case ${PALISADE_PROFILE:-dist} in
    dist) release=yes agent_profile=dist ;;
    lab) release= agent_profile=lab ;;
    *) echo "cross: \"$PALISADE_PROFILE\" is not a valid value of PALISADE_PROFILE. Valid are dist and lab" >&2; exit 2 ;;
esac
