# Read by the other scripts of this folder: whether they build a release, or packages for the tests.
# With PALISADE_PROFILE=lab, the agent's programs are built without link-time optimisation, into target/TRIPLE/lab. They may have any size,
# and the packages have no list of libraries. Never ship these packages.
agent_profile=${PALISADE_PROFILE:-dist}
case $agent_profile in
    dist) release=yes ;;
    lab) release= ;;
    *) echo "cross: \"$agent_profile\" is not a valid value of PALISADE_PROFILE. Valid are dist and lab" >&2; exit 2 ;;
esac
