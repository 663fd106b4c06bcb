package disk

import (
	"errors"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"
)

// TestInspectRejectsNonImages checks that archives, compressed files and text are not mistaken for
// raw disks, which would not boot.
func TestInspectRejectsNonImages(t *testing.T) {
	dir := t.TempDir()
	t.Chdir(dir)
	imageQemuImg(t, "create", "-q", "-f", "raw", "disk.raw", "1M")
	for name, command := range map[string]string{
		"gzip":                "gzip -k disk.raw",
		"xz":                  `printf '\375\067zXZ\000\000' >disk.xz`,
		"bzip2":               "printf BZh91AY >disk.bz2",
		"lz4":                 `printf '\004\042\115\030\144' >disk.lz4`,
		"compressed with lz4": `printf '\002\041\114\030\144' >disk.lz4`,
		"lzop":                `printf '\211LZO\000\r\n' >disk.lzo`,
		"vmctl import":        `printf 'VMA\000\000\000\000\001' >disk.vma`,
		"tar archive":         "tar cf disk.ova disk.raw",
		"VHD of fixed size":   "qemu-img convert -f raw -O vpc -o subformat=fixed disk.raw disk.vhd",
		"it is text":          "printf 'version 1\\noid sha256:4d7a\\nsize 1073741824\\n' >disk.lfs",
		"it is encrypted":     "qemu-img create -q -f qcow2 --object secret,id=s,data=a -o encrypt.format=aes,encrypt.key-secret=s disk.qcow2 1M",
		"web page":            "printf '\n<!DOCTYPE HTML><title>404</title>' >disk.html",
	} {
		before, err := filepath.Glob("disk.*")
		if err != nil {
			t.Fatal(err)
		}
		if out, err := exec.CommandContext(t.Context(), "sh", "-c", command).CombinedOutput(); err != nil {
			t.Fatalf("%s: %v: %s", command, err, out)
		}
		created, err := filepath.Glob("disk.*")
		if err != nil || len(created) != len(before)+1 {
			t.Fatalf("%s: the files are %v, previously %v, %v", command, created, before, err)
		}
		for _, file := range created {
			if file == "disk.raw" {
				continue
			}
			if _, err := InspectImage(t.Context(), QEMUImg{}, filepath.Join(dir, file)); !errors.Is(err, errBadImage) || !strings.Contains(err.Error(), name) {
				t.Errorf("%s: %v, want %q", file, err, name)
			}
			if err := os.Remove(file); err != nil {
				t.Fatal(err)
			}
		}
	}
	if _, err := InspectImage(t.Context(), QEMUImg{}, filepath.Join(dir, "disk.raw")); err != nil {
		t.Error(err)
	}
}
