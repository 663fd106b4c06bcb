package disk

import (
	"bytes"
	"os"
	"path/filepath"
	"testing"
)

func TestDeviceNames(t *testing.T) {
	for path, stable := range map[string]bool{
		"/dev/sda": false, "/dev/vdb2": false, "/dev/nvme0n1p3": false, "/dev/dm-4": false, "/dev/zd16": false,
		"/dev/disk/by-id/wwn-0x5": true, "/dev/mapper/vg-lv": true, "/dev/sdata/lv": true, "/dev/zvol/tank/disk": true,
	} {
		if err := CheckDeviceName(path); (err == nil) != stable || !IsHostDevice(path) {
			t.Errorf("%s: device %t, %v", path, IsHostDevice(path), err)
		}
	}
	for _, path := range []string{"/dev/shm/disk.raw", "/devel/disk.raw", ""} {
		if IsDevice(path) {
			t.Errorf("%q counts as a device", path)
		}
	}
}

func TestCopyDifferences(t *testing.T) {
	const size = 64*copyChunk + 512
	want := make([]byte, size)
	want[size-1] = 1
	target, err := os.Create(filepath.Join(t.TempDir(), "target"))
	if err != nil {
		t.Fatal(err)
	}
	defer target.Close()
	if _, err := target.WriteString("old data"); err != nil {
		t.Fatal(err)
	}
	if err := copyDifferences(t.Context(), bytes.NewReader(want), target, size, func(int64, int64) {}); err != nil {
		t.Fatal(err)
	}
	if got, err := os.ReadFile(target.Name()); err != nil || !bytes.Equal(got, want) {
		t.Errorf("the copy differs: %v", err)
	}
	if allocated, err := AllocatedBytes(target.Name()); err != nil || allocated > size/4 {
		t.Errorf("the copy occupies %d bytes: %v", allocated, err)
	}
	if copyDifferences(t.Context(), bytes.NewReader(want[1:]), target, size, func(int64, int64) {}) == nil {
		t.Error("a short source was accepted")
	}
}
