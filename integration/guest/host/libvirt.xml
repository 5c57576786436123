<domain type='kvm'>
  <name>vm-1</name>
  <memory unit='GiB'>2</memory>
  <vcpu>2</vcpu>
  <memoryBacking><source type='memfd'/><access mode='shared'/></memoryBacking>
  <os><type arch='x86_64' machine='q35'>hvm</type></os>
  <features><acpi/></features>
  <cpu mode='host-passthrough'/>
  <devices>
    <disk type='vhostuser' device='disk' model='virtio-non-transitional'>
      <driver name='qemu' type='raw' queues='2'/>
      <source type='unix' path='/run/sealblk/vm-1'><reconnect enabled='yes' timeout='1'/></source>
      <target dev='vda' bus='virtio'/>
    </disk>
    <interface type='network'><source network='default'/><model type='virtio'/></interface>
    <serial type='pty'/>
  </devices>
</domain>
