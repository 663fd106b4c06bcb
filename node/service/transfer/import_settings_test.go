package transfer

import (
	"archive/tar"
	"bytes"
	"compress/gzip"
	"fmt"
	"os"
	"strings"
	"testing"

	"vmctl/node/api"
	"vmctl/node/service/agenttest"
	"vmctl/store/needtest"
	"vmctl/vm"
	"vmctl/vm/specs"
)

// importedSpec imports the file at path, and returns the guest's spec and all that the import has said of it.
func importedSpec(n *agenttest.Agent, files map[string][]byte, path string) (specs.Spec, string) {
	n.T.Helper()
	work, err := importFiles(n, files, api.ImportOptions{Path: path, Force: true})
	n.Must(err)
	g, err := n.Guests.Lookup(work.VM)
	n.Must(err)
	return g.Spec(), fmt.Sprint(work.Foreign.Left, work.Foreign.Notes, work.Warnings)
}

func tarOf(n *agenttest.Agent, files map[string][]byte) []byte {
	var archive bytes.Buffer
	writer := tar.NewWriter(&archive)
	for name, content := range files {
		n.Must(writer.WriteHeader(&tar.Header{Name: name, Size: int64(len(content)), Format: tar.FormatGNU}))
		_, err := writer.Write(content)
		n.Must(err)
	}
	n.Must(writer.Close())
	return archive.Bytes()
}

func TestImportKeepsWhatASpecCanHold(t *testing.T) {
	needtest.Programs(t, "qemu-img")
	agenttest.WithNode(t, func(t *testing.T, n *agenttest.Agent) {
		n.InstallQEMUImg()
		files := map[string][]byte{
			"d.raw": make([]byte, 1<<20),
			"till.xml": []byte(`<domain><memory unit="MiB">64</memory><vcpu current="1">2</vcpu><description>At the door</description><devices>
				<disk><driver type="raw"/><source file="d.raw"/><target dev="vda"/><serial>DATA_1</serial></disk><input type="tablet" bus="usb"/>
				<serial type="pty"><target port="0"/></serial><serial type="dev"><source path="/dev/ttyS1"/><target port="1"/></serial>
				<interface type="user"><mtu size="9000"/></interface></devices></domain>`),
			"1.conf": []byte("#first%3A line\n#second\nname: shop\nmemory: 64\ntags: prod;web\nprotection: 1\nserial0: socket\n"),
		}

		till, said := importedSpec(n, files, "till.xml")
		if !strings.Contains(fmt.Sprint(till.Disks), "DATA_1") || till.Description != "At the door" || !till.HasTablet() || till.MaxCPUs != 2 {
			t.Errorf("from libvirt: %+v", till)
		}
		if strings.Count(said, "serial port") != 1 || !strings.Contains(said, "/dev/ttyS1") || !strings.Contains(said, "MTU") {
			t.Errorf("from libvirt: %s", said)
		}

		shop, said := importedSpec(n, files, "1.conf")
		if shop.Description != "first: line\nsecond" || fmt.Sprint(shop.Labels) != "map[prod:yes web:yes]" || !shop.Locked || said != "[] [] []" {
			t.Errorf("from Proxmox VE: %+v, %s", shop, said)
		}
	})
}

func TestImportListsWhatASpecCannotHold(t *testing.T) {
	needtest.Programs(t, "qemu-img")
	agenttest.WithNode(t, func(t *testing.T, n *agenttest.Agent) {
		n.InstallQEMUImg()
		serial := strings.Repeat("S", 21)
		files := map[string][]byte{
			"d.raw":  make([]byte, 1<<20),
			"1.conf": []byte("#" + strings.Repeat("long ", 500) + "\nmemory: 64\ntags: a+b\nscsi0: d.raw,serial=" + serial + "\n"),
		}

		_, said := importedSpec(n, files, "1.conf")
		for _, want := range []string{"its description", `"a+b"`, serial} {
			if !strings.Contains(said, want) {
				t.Errorf("%s is not listed: %s", want, said)
			}
		}
	})
}

func TestImportPutsOnlyNATBehindNAT(t *testing.T) {
	vbox := func(attachment string) string {
		return `<VirtualBox><Machine><Hardware><Network><Adapter enabled="true">` + attachment + `</Adapter></Network></Hardware></Machine></VirtualBox>`
	}
	for _, test := range []struct {
		file, text string
		isNAT      bool
	}{
		{"a.vmx", "config.version=8\nethernet0.present=TRUE", false},
		{"a.vmx", "config.version=8\nethernet0.present=TRUE\nethernet0.connectionType=NAT", true},
		{"a.vbox", vbox("<NAT/>"), true},
		{"a.vbox", vbox("<DisabledModes><NAT/></DisabledModes>"), false},
		{"a.vbox", vbox(`<GenericInterface driver="UDPTunnel"/>`), false},
	} {
		agenttest.WithNode(t, func(t *testing.T, n *agenttest.Agent) {
			spec, said := importedSpec(n, map[string][]byte{test.file: []byte(test.text)}, test.file)
			if isNAT := spec.NICs[0].Type == specs.NICUser; isNAT != test.isNAT {
				t.Errorf("%s: %+v", test.text, spec.NICs)
			}
			if test.file == "a.vmx" && !test.isNAT && !strings.Contains(said, `"bridged" has no bridge here`) {
				t.Errorf("%s: %s", test.text, said)
			}
		})
	}
}

func TestImportKeepsSecureBootOfVirtualBox(t *testing.T) {
	needtest.That(t, vm.CheckUEFIInstalled(true) == nil, "the package ovmf")
	agenttest.WithNode(t, func(t *testing.T, n *agenttest.Agent) {
		flash, err := vm.ChangedFlash(nil, true)
		n.Must(err)
		variables := bytes.ReplaceAll(flash[:540672], []byte("Microsoft"), []byte("Our own K"))
		machine := func(name string) []byte {
			return []byte(`<VirtualBox><Machine name="` + name + `"><Hardware><Firmware type="EFI"/></Hardware></Machine></VirtualBox>`)
		}
		files := map[string][]byte{
			"plain.vbox": machine("plain"), "plain.nvram": variables,
			"tpm.vbox": machine("tpm"), "tpm.nvram": tarOf(n, map[string][]byte{"TpmEmuTpms/permall": {1}, "efi/nvram": variables}),
			"export.ovf": []byte(`<Envelope><References><File id="n" href="tpm.nvram"/></References><VirtualSystem><VirtualHardwareSection>
				<Item><ResourceType>32768</ResourceType><HostResource>ovf:/file/n</HostResource></Item></VirtualHardwareSection>
				<Machine><Hardware><Firmware type="EFI"/></Hardware></Machine></VirtualSystem></Envelope>`),
		}

		for _, source := range []string{"plain.vbox", "tpm.vbox", "export.ovf"} {
			spec, said := importedSpec(n, files, source)
			content, err := os.ReadFile(n.Guests.Get(spec.UUID).DiskFile(spec.Disks[0]).Path)
			if !spec.HasSecureBoot() || !bytes.Contains(content, []byte("Our own K")) {
				t.Errorf("%s has lost Secure Boot or its keys: %s, %v", source, said, err)
			}
		}
	})
}

func TestImageThatBootsOnlyWithUEFI(t *testing.T) {
	needtest.That(t, vm.CheckUEFIInstalled(false) == nil, "the package ovmf")
	needtest.Programs(t, "qemu-img")
	image := make([]byte, 1<<20)
	copy(image[512:], "EFI PART")
	copy(image[1024:], "\x28\x73\x2a\xc1\x1f\xf8\xd2\x11\xba\x4b\x00\xa0\xc9\x3e\xc9\x3b")

	agenttest.WithNode(t, func(t *testing.T, n *agenttest.Agent) {
		n.InstallQEMUImg()
		var packed bytes.Buffer
		writer := gzip.NewWriter(&packed)
		_, err := writer.Write(image)
		n.Must(err)
		n.Must(writer.Close())
		files := map[string][]byte{
			"bare.img": image, "packed.img.gz": packed.Bytes(),
			"hyperv.tar": tarOf(n, map[string][]byte{"Virtual Machines/1.vmcx": {1}, "Virtual Hard Disks/a.img": image}),
			"silent.ovf": []byte(`<Envelope><References><File id="d" href="bare.img"/></References><VirtualSystem><VirtualHardwareSection>
				<Item><ResourceType>17</ResourceType><HostResource>/file/d</HostResource></Item></VirtualHardwareSection></VirtualSystem></Envelope>`),
		}

		for _, source := range []string{"bare.img", "packed.img.gz", "hyperv.tar", "silent.ovf"} {
			spec, said := importedSpec(n, files, source)
			if spec.Firmware != specs.FirmwareUEFI || strings.Contains(said, "1.vmcx") != (source == "hyperv.tar") {
				t.Errorf("%s has firmware %s: %s", source, spec.Firmware, said)
			}
		}
	})
}
