<domain type='kvm'>
  <name>till</name>
  <uuid>5f1d4a2c-7a53-4a1f-9a3e-0c2e6d1f8b90</uuid>
  <genid>43dc0cf8-809b-4adb-9bea-a9abb5f3d90e</genid>
  <title>Till</title>
  <description>At the door</description>
  <memory unit='MiB'>512</memory>
  <currentMemory unit='MiB'>256</currentMemory>
  <vcpu current='2'>4</vcpu>
  <os>
    <firmware><feature enabled='yes' name='enrolled-keys'/></firmware>
    <loader readonly='yes' type='pflash'>/usr/share/OVMF/OVMF_CODE.fd</loader>
    <nvram format='qcow2'>till_VARS.qcow2</nvram>
  </os>
  <features><acpi/><kvm><hidden state='on'/></kvm></features>
  <clock offset='localtime'/>
  <on_reboot>destroy</on_reboot>
  <devices>
    <disk type='block'><driver type='raw' cache='none'/><source dev='/dev/vg/a'/><target dev='vda' bus='virtio'/><serial>DATA1</serial></disk>
    <disk type='file'><source file='b'/><target dev='sda' bus='sata'/><boot order='1'/><blockio logical_block_size='4096'/><shareable/></disk>
    <interface type='bridge' trustGuestRxFilters='yes'>
      <source bridge='br0'/><mtu size='9000'/><vlan trunk='yes'><tag id='30' nativeMode='tagged'/></vlan>
    </interface>
    <interface type='network'><source network='lan' portgroup='dmz'/><link state='down'/></interface>
    <interface type='user'/>
    <serial type='pty'><target port='0'/></serial>
    <serial type='dev'><source path='/dev/ttyS1'/><target port='1'/></serial>
    <console type='pty'><target type='serial' port='0'/></console>
    <channel type='unix'><target type='virtio' name='org.qemu.guest_agent.0'/></channel>
    <channel type='unix'><target type='virtio' name='com.example.till'/></channel>
    <input type='tablet' bus='usb'/>
    <iommu model='intel'><driver intremap='on'/></iommu>
  </devices>
</domain>
