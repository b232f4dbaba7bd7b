<commandline xmlns="http://libvirt.org/schemas/domain/qemu/1.0">
  <arg value="-device"/>
  <arg value="loader,file=/srv/memory,addr=0x400000,force-raw=on"/>
</commandline>
