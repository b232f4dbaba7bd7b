<domain type="qemu">
  <name>vm</name>
  <title>0</title>
  <memory unit="MiB">256</memory>
  <os>
    <type arch="x86_64" machine="pc">hvm</type>
    <loader readonly="yes" type="pflash">/usr/share/OVMF/OVMF_CODE_4M.fd</loader>
    <nvram template="/usr/share/OVMF/OVMF_VARS_4M.fd">/var/lib/libvirt/qemu/nvram/vm_VARS.fd</nvram>
    <kernel>/srv/vmlinuz</kernel>
    <initrd>/srv/initrd</initrd>
    <cmdline>console=ttyS0 quiet loglevel=0 rdinit=/writer mitigations=off cryptomgr.notests</cmdline>
  </os>
  <features><acpi/></features>
  <devices>
    <controller type="usb" model="none"/>
    <memballoon model="none"/>
    <disk type="file" device="disk">
      <driver name="qemu" type="qcow2" cache="none"/>
      <source file="/srv/images/base.qcow2"/>
      <target dev="vda" bus="virtio"/>
    </disk>
    <serial type="file"><source path="/srv/console" append="on"/></serial>
    <channel type="unix"><target type="virtio" name="org.qemu.guest_agent.0"/></channel>
    <tpm model="tpm-crb"><backend type="emulator" version="2.0"/></tpm>
  </devices>
</domain>
