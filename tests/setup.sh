#!/bin/sh
# Installs what the lab and the tests need and this machine lacks; prints what it installs, and nothing when nothing is missing.
#   setup.sh demo     what the demonstration needs
#   setup.sh texts    what the first checks of `all.sh` need, and its compiler
#   setup.sh tests    all that `all.sh` needs
#   setup.sh system   that, and what its other tiers need (the default)
set -eu
here=$(cd "$(dirname "$0")" && pwd)
what=${1:-system}

if [ "$(id -u)" != 0 ]; then
    echo "setup: run this as root, because the lab creates network namespaces and cgroups" >&2
    exit 1
fi

if ! command -v cargo >/dev/null 2>&1; then
    if [ -x "$HOME/.cargo/bin/cargo" ]; then
        echo "setup: cargo is in ~/.cargo/bin but not in PATH" >&2
    else
        echo "setup: Rust is missing. Install it from https://rustup.rs" >&2
    fi
    exit 1
fi

# A command or a file, and the Debian package that brings it.
needs=
need() {
    needs="$needs $1=$2"
}
need cc gcc
need /usr/include/stdio.h libc6-dev
[ "$what" = demo ] || need /usr/bin/python3 python3
if [ "$what" != texts ]; then
    need ip iproute2
    need nft nftables
    need unshare util-linux
    need nsenter util-linux
    need fsfreeze util-linux
    need mkfs.ext4 e2fsprogs
    need ipmi_sim openipmi
fi
if [ "$what" = tests ] || [ "$what" = system ]; then
    need mosquitto mosquitto
    need ipmitool ipmitool
    # Debian 13 has a package for each agent. All of them together need many minutes.
    for agent in ipmilan dummy kdump scsi; do
        need fence_$agent "fence-agents-$agent|fence-agents"
    done
    need /usr/lib/ocf/resource.d/heartbeat/Dummy resource-agents
    need '/usr/lib/python3.*/ensurepip' python3-venv
    need git git
    need jq jq
    need pgrep procps
    need curl curl
    need ping iputils-ping
    need virsh libvirt-clients
    need qemu-system-x86_64 qemu-system-x86
    need /lib/systemd/system/libvirtd.service libvirt-daemon-system
    need sshd openssh-server
    need ssh openssh-client
    need tgtd tgt
    need restic restic
    need fusermount fuse3
    need bindfs bindfs
    need rclone rclone
    need qemu-img qemu-utils
    # Not by pg_createcluster, which comes with pgbackrest too.
    need '/usr/lib/postgresql/*/bin/postgres' postgresql
    need iscsi-inq libiscsi-bin
    need snmpd snmpd
    need snmpset snmp
    need haproxy haproxy
    need nginx nginx
    need knotd knot
    need nsupdate bind9-dnsutils
    need modprobe kmod
    need systemd-analyze systemd
    # The live view, on a real terminal.
    need tmux tmux
    need man man-db
    need mosquitto_sub mosquitto-clients
    need openssl openssl
    need promtool prometheus
    # Notifications, by a real mail program to a real server.
    need msmtp msmtp
    need /usr/lib/python3/dist-packages/aiosmtpd python3-aiosmtpd
fi
if [ "$what" = system ]; then
    need c++ g++
    need upsc nut-client
    need upsd nut-server
    need swtpm_setup swtpm-tools
    need /usr/share/OVMF/OVMF_CODE_4M.fd ovmf
    # The guests: their kernel comes by guests/build.sh.
    need xz xz-utils
    need zstd zstd
    need nvme nvme-cli
    need pgbackrest pgbackrest
    need virtnbdbackup virtnbdbackup
    need nbdcopy libnbd-bin
    need lvm lvm2
    need redis-server redis-server
    need sg_persist sg3-utils
    # A module of QEMU, which has no command.
    need "/usr/lib/$(uname -m)-linux-gnu/qemu/block-iscsi.so" qemu-block-extra
    # The library for hosts with a wrong clock has no command.
    need "/usr/lib/$(uname -m)-linux-gnu/faketime/libfaketimeMT.so.1" libfaketime
    need prometheus-alertmanager prometheus-alertmanager
    need tinyproxy tinyproxy-bin
    # For postgres.sh, which gives the PostgreSQL of Debian 13 its own libraries.
    need patchelf patchelf
    need /usr/bin/time time
    # It delays a thread, to force a race.
    need strace strace
    # The packages, and machines with a systemd that they are installed on.
    need lintian lintian
    need debootstrap debootstrap
    need systemd-nspawn systemd-container
    # The page, in a real browser.
    need chromium chromium
fi

# It is built while packages are installed, if there is something to build with: the one takes processors, the other the disk.
building=
if [ "$what" != demo ] && [ "$what" != texts ] && command -v cc >/dev/null 2>&1 && command -v apt-get >/dev/null 2>&1; then
    sh "$here/tool.sh" cargo-nextest &
    building=$!
fi
# shellcheck disable=SC2086 # a list of pairs
(set -f && sh "$here/packages.sh" setup $needs)
[ "$what" != demo ] || exit 0

for component in clippy rustfmt; do
    case $component in clippy) command=cargo-clippy ;; *) command=rustfmt ;; esac
    if ! $command --version >/dev/null 2>&1; then
        echo "setup: adding the Rust component $component"
        rustup component add "$component"
    fi
done
sh "$here/cache.sh" link
[ "$what" != texts ] || exit 0

target() {
    [ -d "$(rustc --print sysroot)/lib/rustlib/$1/lib" ] && return
    echo "setup: adding the Rust target $1"
    rustup target add "$1"
}
target "$(uname -m)-unknown-linux-musl"
[ "$what" = tests ] || target x86_64-unknown-none

"$here/peers/install.sh"
[ "$what" = tests ] || sh "$here/page/install.sh"

[ -z "$building" ] || wait "$building"
sh "$here/tool.sh" cargo-nextest
