#!/bin/sh
# Makes the kernel and the initramfs of the guest that `init` beside this file describes, in .lab/guests/writer.
set -eu
here=$(cd "$(dirname "$0")" && pwd)
sh "$here/../build.sh"
cd "$here/../../../.lab/guests"
mkdir -p writer
cd writer
if [ ! -d agent ]; then
    apt-get download -qq qemu-guest-agent 2>/dev/null
    dpkg -x qemu-guest-agent_*.deb agent
    rm qemu-guest-agent_*.deb
fi
rm -rf root
mkdir -p root/sbin
cp agent/usr/sbin/qemu-ga root/sbin
ldd root/sbin/qemu-ga | grep -o '/[^ ]*' | xargs cp -L --parents -t root
find ../stable/content \( -name efivarfs.ko -o -name virtio_console.ko \) -exec cp -t root {} +
install -m 755 "$here/init" root/writer
ln -s ../writer root/sbin/shutdown
cp ../stable/content/boot/vmlinuz-* vmlinuz
(cat ../stable/initrd && cd root && find . | ../../busybox/bin/busybox cpio -o -H newc 2>/dev/null) >initrd
rm -rf root
