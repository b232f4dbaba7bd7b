<domain type="qemu">
  <name>vm</name>
  <memory unit="MiB">32</memory>
  <os><type arch="x86_64" machine="q35">hvm</type></os>
  <devices>
    <disk type="file" device="disk">
      <driver name="qemu" type="qcow2"/><source file="/opt/disk"/><target dev="vda" bus="virtio"/>
    </disk>
    <disk type="block" device="disk">
      <driver name="qemu" type="raw"/><source dev="/opt/device"/><target dev="vdb" bus="virtio"/>
    </disk>
    <disk type="volume" device="disk">
      <driver name="qemu" type="raw"/><source pool="pool" volume="one, two"/><target dev="vdc" bus="virtio"/>
    </disk>
    <disk type="network" device="disk">
      <driver name="qemu" type="raw"/>
      <source protocol="nbd"><host transport="unix" socket="/run/nbd"/></source>
      <target dev="vdd" bus="virtio"/>
    </disk>
    <interface type="user"><model type="virtio"/><rom enabled="no"/></interface>
  </devices>
</domain>
