#!/bin/sh
# Installs the Debian packages that this machine lacks, and checks afterwards that nothing is missing.
#   packages.sh NAME NEED=PACKAGE...    NAME begins each message. NEED is a command, or the absolute path of a file that the package brings.
#                                       A `*` in the path stands for a version. With `ONE|OTHER` as PACKAGE, it takes ONE if apt knows it
set -eu
name=$1
shift
PATH=$PATH:/usr/sbin:/sbin
# apt may remove a package that conflicts with a new one, such as qemu-utils from the backports. The next round installs it again.
rounds=3

fail() {
    echo "$name: $*" >&2
    exit 1
}

find_missing() {
    # dash remembers where it has found a command, also after apt has removed the command.
    hash -r
    missing= lacking=
    for pair; do
        need=${pair%=*} package=${pair##*=}
        # shellcheck disable=SC2086 # a pattern
        case $need in
            /*) ! ls -d $need >/dev/null 2>&1 || continue ;;
            *) ! command -v "$need" >/dev/null 2>&1 || continue ;;
        esac
        case $package in
            *'|'*) apt-cache show "${package%|*}" >/dev/null 2>&1 && package=${package%|*} || package=${package#*|} ;;
        esac
        lacking="$lacking${lacking:+,} $need (package $package)"
        case "$missing " in *" $package "*) ;; *) missing="$missing $package" ;; esac
    done
}

find_missing "$@"
[ -n "$missing" ] || exit 0
command -v apt-get >/dev/null 2>&1 ||
    fail "this system has no apt-get, so nothing can be installed. Use Debian 12 or 13, or install what is missing:$lacking"
[ "$(id -u)" = 0 ] || fail "only root can install packages. As root, run: apt-get install$missing"
# The programs are wanted, not their services.
policy=/usr/sbin/policy-rc.d
if [ ! -e "$policy" ]; then
    trap 'rm -f "$policy"' EXIT
    trap 'exit 130' INT TERM HUP
    printf '#!/bin/sh\nexit 101\n' >"$policy"
    chmod 755 "$policy"
fi
# A source that is unreachable need not be the one that has the packages.
apt-get update -qq || echo "$name: apt-get update has failed. Trying the previous index" >&2
# The index may have been empty.
find_missing "$@"
for _ in $(seq $rounds); do
    echo "$name: installing$missing"
    # shellcheck disable=SC2086 # a list of packages
    DEBIAN_FRONTEND=noninteractive apt-get install -y -qq --no-install-recommends -o DPkg::Lock::Timeout=300 $missing >/dev/null ||
        fail "apt-get has failed. To see why, run: apt-get install$missing"
    find_missing "$@"
    [ -n "$missing" ] || exit 0
done
fail "still missing after $rounds installations:$lacking. The packages conflict, or a file was deleted. Run: apt-get install --reinstall$missing"
