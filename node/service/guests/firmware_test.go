package guests_test

import (
	"os"
	"path/filepath"
	"testing"

	"vmctl/node/service/agenttest"
	"vmctl/store/needtest"
	"vmctl/vm"
	"vmctl/vm/specs"
)

func TestDiskThatBootsOnlyWithUEFI(t *testing.T) {
	needtest.That(t, vm.CheckUEFIInstalled(false) == nil, "the package ovmf")
	needtest.Programs(t, "qemu-img")
	content := make([]byte, 1<<20)
	copy(content[512:], "EFI PART")
	copy(content[1024:], "\x28\x73\x2a\xc1\x1f\xf8\xd2\x11\xba\x4b\x00\xa0\xc9\x3e\xc9\x3b")

	agenttest.WithNode(t, func(t *testing.T, n *agenttest.Agent) {
		n.InstallQEMUImg()
		path := filepath.Join(t.TempDir(), "uefi.raw")
		n.Must(os.WriteFile(path, content, 0o600))
		image, blank := specs.Disk{Image: path}, specs.Disk{Size: specs.MiB}

		for _, test := range []struct {
			name, firmware string
			disks          []specs.Disk
			boot           []string
			want           string
		}{
			{name: "copy", disks: []specs.Disk{image}, want: specs.FirmwareUEFI},
			{name: "ordered", firmware: specs.FirmwareBIOS, disks: []specs.Disk{image}},
			{name: "data", disks: []specs.Disk{blank, image}},
			{name: "second", disks: []specs.Disk{blank, image}, boot: []string{"disk1"}, want: specs.FirmwareUEFI},
			{name: "in-place", disks: []specs.Disk{{Path: path, Format: specs.FormatRaw}}, want: specs.FirmwareUEFI},
		} {
			spec := specs.Spec{Name: test.name, Memory: 128 * specs.MiB, Firmware: test.firmware, Disks: test.disks, Boot: test.boot}
			v, err := n.Creator.Create(t.Context(), spec, false)
			n.Must(err)

			got := n.Guests.Get(v.UUID).Spec().Firmware
			if got != test.want {
				t.Errorf("%s has firmware %q, want %q", test.name, got, test.want)
			}
		}

		disks := []map[string]any{{"image": path}}
		preview, err := n.Client.Preview(t.Context(), "planned", map[string]any{"name": "planned", "memory": "128M", "disks": disks})
		n.Must(err)
		if preview.Spec.Firmware != specs.FirmwareUEFI {
			t.Errorf("the preview has firmware %q", preview.Spec.Firmware)
		}
	})
}
