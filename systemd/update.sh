#!/bin/sh
# `palisade host update` runs this on each host.
#   update install        installs all updates with apt or dnf. It asks nothing, removes no package, and keeps changed configuration files
#   update needs-reboot   prints why the host needs a reboot, or nothing. It fails if the updated agent rejects the configuration
set -eu
export LC_ALL=C

fail() {
    echo "$*" >&2
    exit 1
}

# The daily run of apt may hold a lock, and only some of apt's commands can wait for one.
patiently() {
    for _ in $(seq 60); do
        said=$("$@" 2>&1) && { echo "$said"; return; }
        echo "$said" | grep -qE 'not get lock|lock was locked|locked by another' || break
        sleep 10
    done
    echo "$said"
    fail "$1 failed: $(echo "$said" | grep -m 1 -E '^(E|dpkg):' || echo "$said" | tail -n 1)"
}

with_apt() {
    # needrestart only lists services: it must not restart those of other workloads.
    export DEBIAN_FRONTEND=noninteractive NEEDRESTART_MODE=l APT_LISTCHANGES_FRONTEND=none UCF_FORCE_CONFFOLD=1
    # Otherwise a repository that does not answer looks like one without updates.
    patiently apt-get -q update --error-on=any
    patiently dpkg --force-confdef --force-confold --configure --pending
    # A new kernel is a new package.
    upgrade='apt-get -q -y --with-new-pkgs -o DPkg::Lock::Timeout=600 -o Dpkg::Options::=--force-confdef -o Dpkg::Options::=--force-confold upgrade'
    before=$($upgrade --simulate | grep -c '^Inst ') || true
    $upgrade || fail "apt-get upgrade failed$(dpkg --audit | awk '/^ [a-z0-9]/ { printf "%s %s", n++ ? "," : " at", $1 }')"
    after=$($upgrade --simulate)
    ! echo "$after" | grep -q '^Inst ' || fail "apt-get did not install all updates"
    [ -z "$(dpkg --audit)" ] || fail "dpkg --audit reports packages that are not completely installed"
    echo "$before packages were installed, and $(echo "$after" | sed -n 's/.* and \([0-9]*\) not upgraded.*/\1/p') are held back"
}

with_dnf() {
    upgrade='dnf --setopt=skip_if_unavailable=False --setopt=*.skip_if_unavailable=False upgrade'
    set -f
    $upgrade --refresh --assumeyes || fail "dnf upgrade failed"
    # It fails if it has anything to do.
    $upgrade --assumeno >/dev/null || fail "dnf did not install all updates"
    echo "all updates are installed"
}

# The package leaves the previous agent running if the new one rejects the configuration. The update has then not taken effect, and after a
# reboot, the new agent might not start or might refuse workloads.
check_agent() {
    readlink "/proc/$(systemctl show --value --property=MainPID palisade.service)/exe" | grep -q ' (deleted)$' || return 0
    # Exit status 3: the configuration is valid, and this host lacks something for a workload.
    /usr/bin/palisade check config >/dev/null 2>&1 || [ $? = 3 ] ||
        fail "the agent still runs the previous version, because the new one rejects the configuration. On that host, fix what 'palisade check config' reports, then run 'systemctl restart palisade'"
    echo "the agent still runs the previous version"
}

case ${1-} in
install)
    if command -v apt-get >/dev/null; then
        with_apt
    elif command -v dnf >/dev/null; then
        with_dnf
    else
        fail "this host has neither apt nor dnf. Write \`program\` under [update] in cluster.toml"
    fi
    ;;
needs-reboot)
    check_agent
    # Debian itself leaves no file for a new kernel.
    booted=$(sed -n 's/^btime //p' /proc/stat)
    find /boot -maxdepth 1 -type f -name 'vmlinu*' -newerct "@$booted" -printf '%f is new\n' 2>/dev/null || true
    [ ! -e /run/reboot-required ] || echo "a package asks for it"
    ! command -v dnf >/dev/null || dnf --cacheonly needs-restarting --reboothint 2>/dev/null | grep '^Reboot is required' || true
    ;;
*)
    echo "usage: $0 install | needs-reboot" >&2
    exit 2
    ;;
esac
