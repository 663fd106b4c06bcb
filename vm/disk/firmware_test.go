package disk

import (
	"os"
	"testing"
)

func TestNeedsUEFI(t *testing.T) {
	const linux = "\xaf\x3d\xc6\x0f\x83\x84\x72\x47\x8e\x79\x3d\x69\xd8\x47\x7d\xe4"
	legacyBootable := linux + string(make([]byte, 32)) + "\x04"
	for name, test := range map[string]struct {
		signature string
		entries   []string
		want      bool
	}{
		"only UEFI":      {"EFI PART", []string{efiSystemPartition, linux}, true},
		"also GRUB":      {"EFI PART", []string{efiSystemPartition, biosBootPartition}, false},
		"also SYSLINUX":  {"EFI PART", []string{efiSystemPartition, legacyBootable}, false},
		"also FreeBSD":   {"EFI PART", []string{efiSystemPartition, freeBSDBootPartition}, false},
		"a disk of data": {"EFI PART", []string{linux}, false},
		"no GPT":         {"", []string{efiSystemPartition}, false},
	} {
		content := make([]byte, 1<<20)
		copy(content[512:], test.signature)
		for i, entry := range test.entries {
			copy(content[1024+128*i:], entry)
		}

		dir := t.TempDir()
		if err := os.WriteFile(dir+"/raw", content, 0o600); err != nil {
			t.Fatal(err)
		}
		imageShell(t, dir, "qemu-img convert -O qcow2 raw a")
		image, err := InspectImage(t.Context(), QEMUImg{}, dir+"/a")
		if err != nil {
			t.Fatal(err)
		}
		if got := (UntrustedImageConverter{}).NeedsUEFI(t.Context(), image.source); got != test.want {
			t.Errorf("%s: got %t", name, got)
		}
	}
}
