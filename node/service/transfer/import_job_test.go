package transfer

import (
	"bytes"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"vmctl/node/api"
	"vmctl/node/service/agenttest"
	"vmctl/node/service/snapshots"
	"vmctl/store/needtest"
	"vmctl/vm"
	"vmctl/vm/convert/vmatest"
	"vmctl/vm/disk"
	"vmctl/vm/specs"
)

// importFiles writes files to a directory, and imports the one that o.Path names.
func importFiles(n *agenttest.Agent, files map[string][]byte, o api.ImportOptions) (api.ImportExportProgress, error) {
	dir := n.T.TempDir()
	for name, content := range files {
		n.Must(os.WriteFile(filepath.Join(dir, name), content, 0o600))
	}
	o.Path = filepath.Join(dir, o.Path)

	snaps := snapshots.New(snapshots.NewStores(n.Base, n.DB, nil), nil, "")
	cloner := snapshots.NewCloner(snaps, nil, nil, nil, nil, nil, nil, disk.QEMUImg{})
	importer := NewImporter(n.Base, snaps, cloner, n.Hardware, n.Creator, n.Power)
	return importer.ImportGuest(n.T.Context(), o, func(api.ImportExportProgress) {})
}

func TestImportMapsEachNetwork(t *testing.T) {
	agenttest.WithNode(t, func(t *testing.T, n *agenttest.Agent) {
		files := map[string][]byte{"1.conf": []byte("memory: 64\nnet0: virtio,bridge=wan\nnet1: virtio,bridge=lan\n")}
		options := api.ImportOptions{Path: "1.conf", Bridge: "br0", DryRun: true}
		work, err := importFiles(n, files, options)
		n.Must(err)
		notes := strings.Join(work.Foreign.Notes, "\n")
		if !strings.Contains(notes, `"wan" and "lan" both become br0`) {
			t.Errorf("with one bridge: %s", notes)
		}

		options.Networks = map[string]string{"lan": "br1"}
		work, err = importFiles(n, files, options)
		n.Must(err)
		if nics := work.Foreign.NICs; nics[0].Bridge != "br0" || nics[1].Bridge != "br1" {
			t.Errorf("with a map: %+v", nics)
		}

		options.Networks = map[string]string{"lam": "br1"}
		_, err = importFiles(n, files, options)
		n.WantRefusal(err, api.Usage, "lam")
	})
}

func TestImportedNICKeepsItsSourceAddresses(t *testing.T) {
	agenttest.WithNode(t, func(t *testing.T, n *agenttest.Agent) {
		files := map[string][]byte{"1.conf": []byte("name: fw\nmemory: 64\nnet0: virtio,bridge=wan\nnet1: virtio,bridge=lan\n")}
		typed := map[string]specs.NIC{"lan": {Network: "lan", Filter: specs.FilterMAC}}
		_, err := importFiles(n, files, api.ImportOptions{Path: "1.conf", NICs: typed})
		n.Must(err)

		nics := n.Guests.Get(n.Show("fw").UUID).Spec().NICs
		if nics[0].Filter == specs.FilterMAC || nics[1].Filter != specs.FilterMAC {
			t.Errorf("the NICs are %+v", nics)
		}
	})
}

func TestImportKeepsSecureBootAndTPM(t *testing.T) {
	needtest.That(t, vm.CheckUEFIInstalled(true) == nil, "the package ovmf")
	needtest.Programs(t, "swtpm")
	const config = "memory: 128\nbios: ovmf\nvmgenid: 1\nefidisk0: local:efi.raw,pre-enrolled-keys=1\ntpmstate0: local:tpm.raw,version=v2.0\n"
	const state = "\x02\x01\x00\x0a\x00\x00\x00\x00\x00\x14sealed\xab\x36\x47\x23"
	volume := make([]byte, 1<<16)
	copy(volume, "nilmptws\x01\x00\x14\x00\x14\x00\x00\x00\x14\x00\x00\x00"+state)

	agenttest.WithNode(t, func(t *testing.T, n *agenttest.Agent) {
		n.InstallQEMUImg()
		flash, err := vm.ChangedFlash(nil, true)
		n.Must(err)
		variables := bytes.ReplaceAll(flash[:1<<20], []byte("Microsoft"), []byte("Our own K"))
		files := map[string][]byte{
			"files.conf": []byte(config), "efi.raw": variables, "tpm.raw": volume,
			"backup.vma": vmatest.BuildBackup(config, []string{"drive-efidisk0", "drive-tpmstate0-backup"}, [][]byte{variables, volume}),
		}

		for _, source := range []string{"files.conf", "backup.vma"} {
			work, err := importFiles(n, files, api.ImportOptions{Path: source, Force: true})
			n.Must(err)
			g, err := n.Guests.Lookup(work.VM)
			n.Must(err)
			spec := g.Spec()
			if !spec.HasSecureBoot() || !spec.HasTPM() || !spec.HasGenerationID() {
				t.Fatalf("%s: %+v", source, work.Foreign)
			}

			for i, want := range []string{"Our own K", state} {
				content, err := os.ReadFile(g.DiskFile(spec.Disks[i]).Path)
				if !bytes.Contains(content, []byte(want)) {
					t.Errorf("%s: disk %s lacks its state: %v, %q, %q", source, spec.Disks[i].Name, err, work.Foreign.Notes, work.Warnings)
				}
			}
		}
	})
}

func TestImportWithoutSwtpmListsTheTPM(t *testing.T) {
	agenttest.WithNode(t, func(t *testing.T, n *agenttest.Agent) {
		n.SetMissingPrerequisite(errors.New("install package swtpm"))
		files := map[string][]byte{"1.conf": []byte("memory: 64\ntpmstate0: local:tpm.raw,version=v2.0\n")}
		work, err := importFiles(n, files, api.ImportOptions{Path: "1.conf", DryRun: true})
		n.Must(err)
		if work.Foreign.TPM || !strings.Contains(strings.Join(work.Foreign.Left, "\n"), "install package swtpm") {
			t.Errorf("got %+v", work.Foreign)
		}
	})
}

func TestImportListsATPMWithoutASlot(t *testing.T) {
	needtest.Programs(t, "qemu-img")
	for _, disks := range []int{11, 12} {
		agenttest.WithNode(t, func(t *testing.T, n *agenttest.Agent) {
			n.InstallQEMUImg()
			files := map[string][]byte{"1.conf": []byte("memory: 64\ntpmstate0: local:tpm.raw,version=v2.0\n")}
			for i := range disks {
				files["1.conf"] = fmt.Appendf(files["1.conf"], "virtio%d: local:d%[1]d.raw,size=1M\n", i)
				files[fmt.Sprintf("d%d.raw", i)] = make([]byte, 1<<20)
			}

			work, err := importFiles(n, files, api.ImportOptions{Path: "1.conf", DryRun: true})
			n.Must(err)
			isListed := strings.Contains(strings.Join(work.Foreign.Left, "\n"), "counts as a disk")
			if isListed != (disks == 12) || work.Foreign.TPM == isListed {
				t.Errorf("%d disks: %+v", disks, work.Foreign)
			}
		})
	}
}

func TestImportKeepsNetworksApart(t *testing.T) {
	agenttest.WithNode(t, func(t *testing.T, n *agenttest.Agent) {
		files := map[string][]byte{
			"1.conf": []byte("name: fw\nmemory: 64\nnet0: virtio,bridge=Department-1,tag=66\nnet1: virtio,bridge=Department-2,firewall=1\n" +
				"net2: virtio,bridge=vmbr0,tag=20\nnet3: virtio,bridge=vmbr0,tag=30,trunks=40\nnet4: virtio,bridge=wan\n"),
			"1.fw": []byte("[OPTIONS]\nenable: 1\n[RULES]\nIN SSH(ACCEPT) -i net1\n"),
		}
		options := api.ImportOptions{
			Path: "1.conf", Networks: map[string]string{"vmbr0": "br0"},
			NICs: map[string]specs.NIC{"vmbr0.20": {Bridge: "br1"}, "wan": {Bridge: "br0", VLAN: 99, DHCPServer: new(false)}},
		}
		_, err := importFiles(n, files, options)
		n.Must(err)

		spec := n.Guests.List()[0].Spec()
		var got []string
		for _, nic := range spec.NICs {
			got = append(got, fmt.Sprint(nic.Bridge[:3], " ", nic.VLAN, " [", nic.TaggedVLANs(), "] ", nic.MayServeDHCP()))
		}
		want := "vmn 66 [] true, vmn 0 [1-4094] true, br1 0 [] true, br0 30 [40] true, br0 99 [] false"
		if strings.Join(got, ", ") != want || spec.NICs[0].Network == spec.NICs[1].Network {
			t.Errorf("the NICs are %q, on %s and %s", got, spec.NICs[0].Network, spec.NICs[1].Network)
		}
		if in, _ := spec.Firewall(1); fmt.Sprint(in.Rules) != "[tcp:22,nic=1]" {
			t.Errorf("the rules are %q", spec.AllowIn)
		}
	})
}
