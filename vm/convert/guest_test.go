package convert

import (
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"reflect"
	"runtime"
	"strings"
	"testing"
)

// TestParse parses a description in each supported format. The test files were written from the
// formats' public documentation.
func TestParse(t *testing.T) {
	const gib = 1 << 30
	cd, floppy := "a CD-ROM drive", "a floppy drive"
	for name, want := range map[string]SourceGuest{
		"vmware.ovf": {
			DescriptionFormat: "OVF", Name: "Web Server (prod)", CPUs: 2, Memory: 2 * gib, Firmware: UEFI, OS: "debian11_64Guest",
			Disks:           []Disk{{File: "web-disk1.vmdk", Size: 8 * gib, Bus: "scsi", Slot: "scsi0:0"}, {Size: gib, Bus: "sata", Slot: "sata0:1"}},
			NICs:            []NIC{{MAC: "00:50:56:9a:12:34", Network: "VM Network", Model: "vmxnet3"}},
			OmittedFeatures: []string{cd, floppy, "settings for its first start (vApp properties)"},
		},
		"virtualbox.ovf": {
			DescriptionFormat: "OVF", Name: "web", UUID: "5f1d4a2c-7a53-4a1f-9a3e-0c2e6d1f8b90", CPUs: 1, Memory: gib, Firmware: BIOS, OS: "Debian_64",
			Disks:           []Disk{{File: "web-disk001.vmdk", Size: 8 * gib, Bus: "sata", Slot: "sata0:0"}},
			NICs:            []NIC{{MAC: "08:00:27:8d:5b:0f", Network: "NAT", IsNAT: true, Model: "82540em"}},
			OmittedFeatures: []string{"a USB controller", cd, "a sound card"},
		},
		"virt-v2v.ovf": {
			DescriptionFormat: "OVF", Name: "web", CPUs: 4, Memory: gib, OS: "other_linux",
			Disks: []Disk{{File: "6e1a/9c2b", Size: 512 << 20}}, NICs: []NIC{{MAC: "00:11:22:33:44:55", Network: "default"}},
		},
		"nameless.ovf": {DescriptionFormat: "OVF", CPUs: 1, Memory: 256 << 20, Disks: []Disk{{File: "disk.vmdk", Size: 64 << 20, Bus: "ide", Slot: "ide0:0"}}},
		"esx.vmx": {
			DescriptionFormat: "VMware", Name: `say "web"`, UUID: "564d1234-5678-9abc-def0-123456789abc",
			CPUs: 2, Memory: 4 * gib, Firmware: UEFI, OS: "windows2019srv-64",
			Disks: []Disk{
				{File: "web.vmdk", Bus: "scsi", Slot: "scsi0:0"},
				{File: "/vmfs/volumes/5e/data/web_1.vmdk", Bus: "scsi", Slot: "scsi0:10"},
			},
			NICs:            []NIC{{MAC: "00:0c:29:12:34:56", Network: "LAN", Model: "vmxnet3"}},
			OmittedFeatures: []string{cd},
			Board:           Board{TPM: true},
		},
		"machine.vbox": {
			DescriptionFormat: "VirtualBox", Name: "web", UUID: "5f1d4a2c-7a53-4a1f-9a3e-0c2e6d1f8b90",
			CPUs: 2, Memory: 2 * gib, Firmware: UEFI, OS: "Debian_64",
			Disks:           []Disk{{File: "web.vdi", Bus: "sata", Slot: "sata0:0"}},
			NICs:            []NIC{{MAC: "08:00:27:8d:5b:0f", Network: "eth0", Model: "82540em"}},
			OmittedFeatures: []string{cd, "a shared host directory"},
			Board:           Board{TPM: true, Variables: Disk{File: "web.nvram", Format: "raw"}},
		},
		"libvirt.xml": {
			DescriptionFormat: "libvirt", Name: "web", UUID: "5f1d4a2c-7a53-4a1f-9a3e-0c2e6d1f8b90",
			CPUs: 2, Memory: 2 * gib, Firmware: UEFI, OS: "http://debian.org/debian/12",
			Disks:           []Disk{{File: "/var/lib/libvirt/images/web.qcow2", Bus: "virtio", Slot: "vda"}},
			NICs:            []NIC{{MAC: "52:54:00:ab:cd:ef", Network: "br0", Trunk: "all", Model: "virtio"}},
			OmittedFeatures: []string{cd},
			Board:           Board{TPM: true, TPMState: Disk{File: "/var/lib/libvirt/swtpm/5f1d4a2c-7a53-4a1f-9a3e-0c2e6d1f8b90/tpm2/tpm2-00.permall", Format: "raw"}},
		},
		"100.conf": {
			DescriptionFormat: "Proxmox VE", Name: "web", UUID: "5f1d4a2c-7a53-4a1f-9a3e-0c2e6d1f8b90", CPUs: 4, Memory: 2 * gib, Firmware: UEFI, OS: "l26",
			Disks: []Disk{
				{File: "vm-100-disk-1", Size: 528 << 10, Bus: "virtio", Slot: "virtio1"},
				{File: "100/vm-100-disk-0.qcow2", Size: 8 * gib, Bus: "scsi", Slot: "scsi0"},
			},
			BootDisk: 1,
			NICs: []NIC{
				{MAC: "bc:24:11:12:34:56", Network: "vmbr0", Trunk: "all", Model: "virtio", Slot: "net0", HasFirewall: true},
				{MAC: "bc:24:11:12:34:57", Network: "vmbr1", Trunk: "all", Model: "e1000", Slot: "net1"},
			},
			Description:     "the shop's web server",
			OmittedFeatures: []string{omittedSockets, cd, omittedProxmoxFirewall, "booting from net0", omittedSnapshots},
			Board: Board{
				TPM: true, Variables: Disk{File: "100/vm-100-disk-2.qcow2", Slot: "efidisk0"},
				TPMState: Disk{File: "vm-100-disk-3", Slot: "tpmstate0", Format: "raw"},
			},
		},
	} {
		text, err := os.ReadFile(filepath.Join("testdata", name))
		if err != nil {
			t.Fatal(err)
		}
		got, err := ParseVMDescription(name, text)
		if err != nil || !reflect.DeepEqual(got, want) {
			t.Errorf("%s: %v\n got %+v\nwant %+v", name, err, got, want)
		}
		if got.IsWindows() != (name == "esx.vmx") {
			t.Errorf("%s: Windows is %v", name, got.IsWindows())
		}
		if again, err := ParseVMDescription(name, []byte(strings.ReplaceAll(string(text), "\n", "\r\n"))); err != nil || !reflect.DeepEqual(again, want) {
			t.Errorf("%s with CRLF: %+v, %v", name, again, err)
		}
		for cut := 0; cut < len(text); cut += 37 { // truncated input must not panic
			_, _ = ParseVMDescription(name, text[:cut])
		}
	}
}

// TestParseRefuses checks that unusable descriptions fail with a clear error, in bounded memory.
func TestParseRefuses(t *testing.T) {
	ovf, err := os.ReadFile("testdata/nameless.ovf")
	if err != nil {
		t.Fatal(err)
	}
	change := func(old, new string) string {
		if !strings.Contains(string(ovf), old) {
			t.Fatalf("the OVF does not contain %s", old)
		}
		return strings.Replace(string(ovf), old, new, 1)
	}
	var before, after runtime.MemStats
	for _, test := range []struct{ name, text, want string }{
		{
			"a.ovf",
			`<!DOCTYPE x [<!ENTITY a "aaaaaaaaaa"><!ENTITY b "&a;&a;&a;&a;">]><Envelope><VirtualSystem><Name>&b;&b;</Name></VirtualSystem></Envelope>`,
			"entity",
		},
		{"a.ovf", "<Envelope>" + strings.Repeat("<a>", 500_000), "syntax error"},
		{"a.ovf", strings.Repeat(" ", maxDescriptionSize+1), "more than 2 MiB"},
		{"a.ovf", "", "empty"},
		{"a.ovf", "<html></html>", "begins with <html>"},
		{"a.ovf", "<Envelope></Envelope>", "0 guests"},
		{"a.ovf", change("<VirtualSystem ", "<VirtualSystem/><VirtualSystem "), "2 guests"},
		{"a.ovf", change(`fileRef="file1"`, `fileRef="file1" ovf:parentRef="x"`), "snapshots"},
		{"a.ovf", change(`ovf:capacity="64"`, `ovf:capacity="99999999999999999999"`), "out of range"},
		{"a.ovf", change(`ovf:capacity="64"`, `ovf:capacity="-1"`), "not a size"},
		{"a.ovf", change("/disk/vmdisk1", "/disk/other"), "not defined"},
		{"a.ovf", change(`href="disk.vmdk"`, `href="disk.vmdk" ovf:chunkSize="1000"`), "join them"},
		{"a.vmx", "hello", "not a VMware .vmx file"},
		{"a.conf", "hello", "not the .conf file"},
		{"a.xml", "<domain><os><type arch='aarch64'>hvm</type></os></domain>", "aarch64"},
		{"a.xml", "<domain><devices><disk type='network'><source name='pool/web'/></disk></devices></domain>", "not in a file (pool/web)"},
	} {
		runtime.ReadMemStats(&before)
		_, err := ParseVMDescription(test.name, []byte(test.text))
		runtime.ReadMemStats(&after)
		if !errors.Is(err, errBadDescription) || !strings.Contains(err.Error(), test.want) {
			t.Errorf("%.60s: %v, want %q", test.text, err, test.want)
		}
		if took := after.TotalAlloc - before.TotalAlloc; took > 256<<20 {
			t.Errorf("%.60s: %d MiB were allocated", test.text, took>>20)
		}
	}
}

func TestSanitizeName(t *testing.T) {
	for name, want := range map[string]string{
		"Web Server (prod)":     "web-server-prod",
		"büro..alt":             "buero.alt",
		"--":                    "",
		strings.Repeat("a", 70): strings.Repeat("a", 63),
		"../../etc":             "etc",
		"Web_01.local":          "web-01.local",
	} {
		if got := SanitizeGuestName(name); got != want {
			t.Errorf("%q: %q, want %q", name, got, want)
		}
	}
}

// TestBootDiskAndNetworks checks the boot disk and NIC attachments in each format. A guest that
// boots its data disk or lands in the wrong network is worse than a failed import.
func TestBootDiskAndNetworks(t *testing.T) {
	disk := func(id string, unit int) string {
		return fmt.Sprintf("<Item><ResourceType>17</ResourceType><Parent>3</Parent><AddressOnParent>%d</AddressOnParent>"+
			"<HostResource>/file/%s</HostResource></Item>", unit, id)
	}
	cpus := func(size string, n int) string {
		return fmt.Sprintf(`<Item configuration="%s"><ResourceType>3</ResourceType><VirtualQuantity>%d</VirtualQuantity></Item>`, size, n)
	}
	for name, test := range map[string][2]string{
		"a.conf": {"boot: order=ide2;virtio0\nscsi0: data\nvirtio0: system\nnet0: virtio,bridge=br0,tag=20\nnet1: virtio,bridge=br0,link_down=1\n",
			"1 system [br0.20/20// unplugged/0//isolated]"},
		"a.xml": {`<domain><vcpu>1</vcpu><devices><disk><source file="data"/><boot order="2"/></disk><disk><source file="system"/><boot order="1"/></disk>
			<interface><source bridge="br0"/><vlan><tag id="42"/></vlan></interface><interface><link state="down"/></interface></devices></domain>`,
			"1 system [br0.42/42// unplugged/0//isolated]"},
		"a.vmx": {"config.version=\"8\"\nsata0:3.fileName=\"data\"\nscsi0:0.fileName=\"system\"\n" +
			"ethernet0.present=\"TRUE\"\nethernet0.connectionType=\"hostonly\"\n",
			"1 system [hostonly/0//isolated]"},
		"a.vbox": {`<VirtualBox><Machine>
			<MediaRegistry><HardDisks><HardDisk uuid="d" location="data"/><HardDisk uuid="s" location="system"/></HardDisks></MediaRegistry>
			<Hardware><Network><Adapter enabled="true"><InternalNetwork name="lab"/></Adapter></Network></Hardware><StorageControllers><StorageController>
			<AttachedDevice type="HardDisk" port="1"><Image uuid="d"/></AttachedDevice>
			<AttachedDevice type="HardDisk" port="0"><Image uuid="s"/></AttachedDevice>
			</StorageController></StorageControllers></Machine></VirtualBox>`, "1 system [lab/0//isolated]"},
		"a.ovf": {`<Envelope><References><File id="d" href="data"/><File id="s" href="system"/></References>
			<DeploymentOptionSection><Configuration id="tiny"/><Configuration id="small" default="true"/><Configuration id="large"/></DeploymentOptionSection>
			<VirtualSystem><VirtualHardwareSection>` + cpus("tiny", 1) + cpus("small", 2) + cpus("large", 8) + disk("d", 1) + disk("s", 0) +
			`</VirtualHardwareSection></VirtualSystem></Envelope>`, "2 system []"},
	} {
		g, err := ParseVMDescription(name, []byte(test[0]))
		if err != nil {
			t.Errorf("%s: %v", name, err)
		} else if got := fmt.Sprint(g.CPUs, " ", g.Disks[g.BootDisk].File, " ", networksOf(g)); got != test[1] {
			t.Errorf("%s: %s, want %s", name, got, test[1])
		}
	}
}
