package convert

import (
	"bytes"
	"encoding/binary"
	"errors"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"golang.org/x/sys/unix"

	"vmctl/store/needtest"
	"vmctl/vm/disk"
)

func readChain(t *testing.T, path string, d Disk) ([]byte, error) {
	t.Helper()
	s, err := OpenImportSource(t.Context(), path, "")
	if err == nil {
		err = s.Unpack(t.Context(), t.TempDir(), d.BackingChain(), func(int64) {})
	}
	if err != nil {
		return nil, err
	}
	source, err := s.ResolveDisk(d)
	if err != nil {
		return nil, err
	}
	image, err := disk.UntrustedImageConverter{}.CheckAndMeasure(t.Context(), source)
	if err != nil {
		return nil, err
	}
	to := filepath.Join(t.TempDir(), "disk.raw")
	if err := errors.Join(os.WriteFile(to, nil, 0o600), os.Truncate(to, image.Size),
		disk.UntrustedImageConverter{}.CopyToRaw(t.Context(), source, to, func(float64) {})); err != nil {
		return nil, err
	}
	return os.ReadFile(to)
}

// linkToParent edits an image created by qemu-img into an overlay of another image, the way
// VirtualBox links them.
func linkToParent(t *testing.T, path, parentPath string, change func(image, parent []byte)) {
	t.Helper()
	image, err := os.ReadFile(path)
	parent, failed := os.ReadFile(parentPath)
	if err := errors.Join(err, failed); err != nil {
		t.Fatal(err)
	}
	change(image, parent)
	if err := os.WriteFile(path, image, 0o600); err != nil {
		t.Fatal(err)
	}
}

func linkVDI(image, parent []byte) {
	image[0x4c] = 4
	copy(image[0x1a8:], parent[0x188:0x198])
}

// TestSnapshotChains reads two snapshots over a base image. The first has written MiB 0 and 1; the
// second has written MiB 1 and grown the disk.
func TestSnapshotChains(t *testing.T) {
	needtest.QEMU(t)
	needtest.Programs(t, "zip", "gzip", "tar")
	for format, link := range map[string]func(image, parent []byte){
		"vmdk": func(_, _ []byte) {},
		"vdi":  linkVDI,
		"vpc": func(image, parent []byte) {
			image[63] = 4
			copy(image[512+40:], parent[68:84])
			// qemu-img marks all sectors of a block as present; keep only those with data.
			bitmap := int(binary.BigEndian.Uint32(image[1536:])) * 512
			for sector := range 4096 {
				if image[bitmap+512+sector*512] == 0 {
					image[bitmap+sector/8] &^= 0x80 >> (sector % 8)
				}
			}
		},
	} {
		dir := t.TempDir()
		want := append(writeTestDisk(t, dir+"/disk.raw"), make([]byte, 2*mib)...)
		copy(want, bytes.Repeat([]byte{1}, mib))
		copy(want[mib:], bytes.Repeat([]byte{2}, mib))
		options := map[string]string{"vpc": " -o force_size=on"}[format]
		shell(t, dir, strings.NewReplacer("F", format+options, "G", format).Replace(`mkdir Snapshots; printf x >a.vbox
				qemu-img convert -O F disk.raw base; qemu-img convert -O F disk.raw other
			qemu-img create -q -f F Snapshots/1 4M; qemu-io -f G -c 'write -P 1 0 2M' Snapshots/1
			qemu-img create -q -f F Snapshots/2 6M; qemu-io -f G -c 'write -P 2 1M 1M' Snapshots/2`))
		linkToParent(t, dir+"/Snapshots/1", dir+"/base", link)
		linkToParent(t, dir+"/Snapshots/2", dir+"/Snapshots/1", link)
		if format == "vdi" { // the guest has discarded MiB 3
			linkToParent(t, dir+"/Snapshots/2", dir+"/base", func(image, _ []byte) { binary.LittleEndian.PutUint32(image[512+3*4:], 0xfffffffe) })
			clear(want[3*mib:])
		}
		shell(t, dir, "zip -qr a.zip a.vbox base Snapshots")
		for path, d := range map[string]Disk{
			"a.vbox": {File: `C:\VMs\a\Snapshots\2`, Parents: []string{"Snapshots/1", "base"}},
			"a.zip":  {File: `Snapshots\2`, Parents: []string{"Snapshots/1", "base"}},
		} {
			if got, err := readChain(t, dir+"/"+path, d); err != nil || !bytes.Equal(got, want) {
				t.Errorf("%s in %s: %d bytes that differ, or %v", format, path, len(got), err)
			}
		}
		if format == "vmdk" {
			continue
		}
		shell(t, dir, "head -c 1500000 Snapshots/1 >cut")
		for want, d := range map[string]Disk{
			"differencing image": {File: "Snapshots/2"},
			"is not the parent":  {File: "Snapshots/1", Parents: []string{"other"}},
			"damaged":            {File: "cut", Parents: []string{"base"}},
		} {
			if _, err := readChain(t, dir+"/a.vbox", d); err == nil || !strings.Contains(err.Error(), want) {
				t.Errorf("%s: %v, want %q", format, err, want)
			}
		}
	}
}

// TestDeclaredRaw checks that a disk declared raw is not probed, because its guest may have written
// a qcow2 header that refers to another guest's disk.
func TestDeclaredRaw(t *testing.T) {
	needtest.QEMU(t)
	dir := t.TempDir()
	writeTestDisk(t, dir+"/neighbour.raw")
	shell(t, dir, "printf x >a.xml; qemu-img create -q -f qcow2 -F raw -b neighbour.raw a.img; truncate -s 1M a.img")
	if got, err := readChain(t, dir+"/a.xml", Disk{File: "a.img", Format: "raw"}); len(got) != mib || !bytes.HasPrefix(got, []byte("QFI")) {
		t.Errorf("%d bytes, %v", len(got), err)
	}
}

func TestUnpackKeepsTheReserve(t *testing.T) {
	needtest.Root(t)
	dir, small := t.TempDir(), t.TempDir()
	if err := unix.Mount("none", small, "tmpfs", 0, "size=1m"); err != nil {
		t.Fatal(err)
	}
	defer func() { _ = unix.Unmount(small, unix.MNT_DETACH) }()
	shell(t, dir, "printf x >a.ovf; yes | head -c 2M >a.raw; tar -czf a.ova a.ovf a.raw")
	s, err := OpenImportSource(t.Context(), dir+"/a.ova", "")
	if err != nil {
		t.Fatal(err)
	}
	err = s.Unpack(t.Context(), small, []string{"a.raw"}, func(int64) {})
	if free, _ := disk.FreeSpace(small); !errors.Is(err, disk.ErrFreeSpaceReserved) || free == 0 {
		t.Errorf("got %v with %d bytes free, want ErrReserve", err, free)
	}
}

// TestCopyOfAChangingSnapshotFails has VirtualBox write to a differencing image while its parent is copied.
func TestCopyOfAChangingSnapshotFails(t *testing.T) {
	needtest.QEMU(t)
	dir := t.TempDir()
	shell(t, dir, "printf x >a.vbox; qemu-img create -q -f vdi base 1M; qemu-img create -q -f vdi top 1M; truncate -s 1M copy")
	linkToParent(t, dir+"/top", dir+"/base", linkVDI)
	bundle, err := OpenImportSource(t.Context(), dir+"/a.vbox", "")
	if err != nil {
		t.Fatal(err)
	}
	source, err := bundle.ResolveDisk(Disk{File: "top", Parents: []string{"base"}})
	if err != nil {
		t.Fatal(err)
	}

	write := func(float64) {
		err := os.Chtimes(dir+"/top", time.Time{}, time.Now().Add(time.Minute))
		if err != nil {
			t.Error(err)
		}
	}
	err = disk.UntrustedImageConverter{}.CopyToRaw(t.Context(), source, dir+"/copy", write)
	if err == nil || !strings.Contains(err.Error(), dir+"/top has changed") {
		t.Errorf("the copy ends with %v", err)
	}
}
