package convert

import (
	"fmt"
	"testing"
)

// TestBootDiskAndNetworks checks the boot disk and NIC attachments in each format. A guest that
// boots its data disk or lands in the wrong network is worse than a failed import.
func TestBootDiskAndNetworks(t *testing.T) {
	disk := func(id string, unit int) string {
		return fmt.Sprintf("<Item><ResourceType>17</ResourceType><Parent>3</Parent><AddressOnParent>%d</AddressOnParent><HostResource>/file/%s</HostResource></Item>", unit, id)
	}
	cpus := func(size string, n int) string {
		return fmt.Sprintf(`<Item configuration="%s"><ResourceType>3</ResourceType><VirtualQuantity>%d</VirtualQuantity></Item>`, size, n)
	}
	for name, test := range map[string][2]string{
		"a.conf": {"boot: order=ide2;virtio0\nscsi0: data\nvirtio0: system\nnet0: virtio,bridge=br0,tag=20\nnet1: virtio,bridge=br0,link_down=1\n",
			"1 system [{ br0 20 false virtio} { unplugged 0 true virtio}]"},
		"a.xml": {`<domain><vcpu>1</vcpu><devices><disk><source file="data"/><boot order="2"/></disk><disk><source file="system"/><boot order="1"/></disk>
			<interface><source bridge="br0"/><vlan><tag id="42"/></vlan></interface><interface><link state="down"/></interface></devices></domain>`,
			"1 system [{ br0 42 false } { unplugged 0 true }]"},
		"a.vmx": {"config.version=\"8\"\nsata0:3.fileName=\"data\"\nscsi0:0.fileName=\"system\"\nethernet0.present=\"TRUE\"\nethernet0.connectionType=\"hostonly\"\n",
			"1 system [{ hostonly 0 true }]"},
		"a.vbox": {`<VirtualBox><Machine><MediaRegistry><HardDisks><HardDisk uuid="d" location="data"/><HardDisk uuid="s" location="system"/></HardDisks></MediaRegistry>
			<Hardware><Network><Adapter enabled="true"><InternalNetwork name="lab"/></Adapter></Network></Hardware><StorageControllers><StorageController>
			<AttachedDevice type="HardDisk" port="1"><Image uuid="d"/></AttachedDevice><AttachedDevice type="HardDisk" port="0"><Image uuid="s"/></AttachedDevice>
			</StorageController></StorageControllers></Machine></VirtualBox>`, "1 system [{ lab 0 true }]"},
		"a.ovf": {`<Envelope><References><File id="d" href="data"/><File id="s" href="system"/></References>
			<DeploymentOptionSection><Configuration id="tiny"/><Configuration id="small" default="true"/><Configuration id="large"/></DeploymentOptionSection>
			<VirtualSystem><VirtualHardwareSection>` + cpus("tiny", 1) + cpus("small", 2) + cpus("large", 8) + disk("d", 1) + disk("s", 0) +
			`</VirtualHardwareSection></VirtualSystem></Envelope>`, "2 system []"},
	} {
		g, err := ParseVMDescription(name, []byte(test[0]))
		if err != nil {
			t.Errorf("%s: %v", name, err)
		} else if got := fmt.Sprint(g.CPUs, " ", g.Disks[g.BootDisk].File, " ", g.NICs); got != test[1] {
			t.Errorf("%s: %s, want %s", name, got, test[1])
		}
	}
}
