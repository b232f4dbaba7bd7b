#!/bin/sh
# Builds what the machines boot: a small Debian 13 with systemd, as debootstrap makes it, or another release.
#   build.sh [DIR [--suite NAME] [PACKAGE...]]    DIR defaults to .lab/machines. The last line that it prints is the image's folder. With
#                                                 packages, none of their units is enabled
# Each release, list of packages and version of this script has an image of its own, which never changes: a machine runs on it through an
# overlay, and the kernel does not define what a machine sees if its image changes. Packages are downloaded once.
set -eu
here=$(cd "$(dirname "$0")" && pwd)
dir=${1:-$here/../../.lab/machines}
mkdir -p "$dir"
cd "$dir"

fail() {
    echo "machines: $*" >&2
    exit 1
}

# One at a time: two labs may start together.
exec 9>lock
flock 9

[ $# -eq 0 ] || shift
suite=trixie
if [ "${1-}" = --suite ]; then
    suite=$2
    shift 2
fi
stamp=$(sha256sum <"$here/build.sh")
image_of() {
    echo "image-$(echo "$stamp $*" | sha256sum | cut -c 1-12)"
}
# Images of earlier versions of this script. No machine runs for this long.
for old in $(find . -mindepth 1 -maxdepth 1 -type d -mtime +30); do
    [ -n "$(find "$old.used" -mtime -30 2>/dev/null)" ] || rm -rf "$old" "$old".*
done

root=$(image_of "$suite")
touch "$root.used"
if [ ! -d "$root" ]; then
    rm -rf new
    command -v debootstrap >/dev/null || fail "debootstrap is not there; \`sh tests/setup.sh\` installs it"
    debootstrap --variant=minbase --include=systemd,systemd-sysv,dbus "$suite" new http://deb.debian.org/debian >log 2>&1 ||
        fail "debootstrap: $(tail -n 3 log); what it says is in $PWD/log"
    rm -rf new/var/cache/apt/archives/*.deb new/var/lib/apt/lists/*
    # Each machine is told its own.
    rm -f new/etc/hostname new/etc/machine-id new/var/lib/dbus/machine-id
    # What the units say outlives a loss of power.
    mkdir -p new/var/log/journal
    mv new "$root"
fi
[ $# -gt 0 ] || { echo "$PWD/$root"; exit; }

image=$(image_of "$suite" "$@")
touch "$image.used"
if [ ! -d "$image" ]; then
    rm -rf new
    cp -a "$root" new
    cp /etc/resolv.conf new/etc/
    # Nothing is started while it is installed, and nothing by the boot.
    printf '#!/bin/sh\nexit 101\n' >new/usr/sbin/policy-rc.d
    chmod 755 new/usr/sbin/policy-rc.d
    {
        chroot new apt-get update -qq &&
            DEBIAN_FRONTEND=noninteractive chroot new apt-get install -y -qq --no-install-recommends "$@"
    } >log 2>&1 || fail "apt-get install $*: $(tail -n 3 log); what it says is in $PWD/log"
    # As an administrator does it; and a first boot enables whatever no preset has disabled.
    mkdir -p new/etc/systemd/system-preset
    for unit in new/lib/systemd/system/*.*; do
        unit=${unit#new/}
        [ -e "$root/$unit" ] || echo "${unit##*/}"
    done >new/units
    sed 's/^/disable /' new/units >new/etc/systemd/system-preset/10-lab.preset
    # shellcheck disable=SC2046 # a list of names
    chroot new systemctl disable --quiet $(cat new/units) >>log 2>&1 || true
    for script in new/etc/init.d/*; do
        script=${script#new/}
        [ -e "$root/$script" ] || chroot new update-rc.d "${script##*/}" disable >>log 2>&1 || true
    done
    rm new/units
    rm -rf new/usr/sbin/policy-rc.d new/etc/resolv.conf new/var/cache/apt/archives/*.deb new/var/lib/apt/lists/*
    mv new "$image"
fi
echo "$PWD/$image"
