# Read by the other scripts of this folder: what PALISADE_PROFILE makes them build. README.md compares the profiles.
#   local   packages that are built sooner, and need more memory
#   dist    a release. The default
#   lab     packages for the tests, with the programs of `cargo build`. Never ship these
agent_profile=${PALISADE_PROFILE:-dist}
case $agent_profile in
    dist) release=yes ;;
    local | lab) release= ;;
    *) echo "cross: \"$agent_profile\" is not a valid value of PALISADE_PROFILE. Valid are local, dist and lab" >&2; exit 2 ;;
esac

# Names the next step to a person who waits for it.
progress() {
    [ "$agent_profile" != local ] || echo "==> $*" >&2
}
