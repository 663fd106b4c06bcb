package disk

import (
	"bytes"
	"encoding/binary"
	"errors"
	"fmt"
	"io"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"golang.org/x/sys/unix"

	"vmctl/store/needtest"
)

func imageShell(t *testing.T, dir, commands string) {
	t.Helper()
	needtest.QEMU(t)
	command := exec.CommandContext(t.Context(), "sh", "-ec", "umask 022; "+commands)
	command.Dir = dir
	if out, err := command.CombinedOutput(); err != nil {
		t.Fatalf("%s: %v: %s", commands, err, out)
	}
}

// copyToRaw copies an image to a raw disk and returns the disk's contents.
func copyToRaw(t *testing.T, image Image) ([]byte, error) {
	t.Helper()
	path := filepath.Join(t.TempDir(), "disk.raw")
	if err := image.CopyTo(t.Context(), QEMUImg{}, CreateOptions{Path: path, Format: "raw"}); err != nil {
		return nil, err
	}
	return os.ReadFile(path)
}

// hostDir returns a directory with a disk that begins with "PRIVATE", in several formats.
func hostDir(t *testing.T) string {
	t.Helper()
	dir := t.TempDir()
	imageShell(t, dir, "printf PRIVATE >f; truncate -s 1M f; qemu-img convert -O vmdk f f.vmdk; qemu-img convert -O qcow2 f f.qcow2")
	return dir
}

const descriptor = `# Disk DescriptorFile\nversion=1\nCID=fffffffe\nparentCID=ffffffff\ncreateType="monolithicFlat"\n`

// sparseDescriptor is a sparse VMDK without a capacity, whose descriptor has one extent.
func sparseDescriptor(extent string) []byte {
	data := make([]byte, 512)
	copy(data, "KDMV\x01")
	binary.LittleEndian.PutUint64(data[28:], 1)
	binary.LittleEndian.PutUint64(data[36:], 1)
	data = fmt.Appendf(data, "CID=1\nparentCID=ffffffff\ncreateType=\"monolithicFlat\"\nRW 2048 FLAT %q 0\n", extent)
	return append(data, make([]byte, 2048)...)
}

// TestReferencedFiles tries every way in which an image can refer to a file. A local image is
// accepted only beside that file, and lists it. The same image is rejected once it is in the library, even through a
// symlink or an overlay.
func TestReferencedFiles(t *testing.T) {
	outside := hostDir(t)
	imageShell(t, outside, "chmod a-w *")
	for name, test := range map[string]struct{ make, reads string }{
		"qcow2 backing":      {"qemu-img create -q -f qcow2 -F raw -b $H/f a", "f"},
		"relative backing":   {"qemu-img create -q -f qcow2 -F qcow2 -b $(realpath --relative-to=. $H)/f.qcow2 a", "f.qcow2"},
		"file: backing":      {"qemu-img create -q -f qcow2 -F raw -b file:$H/f a", "f"},
		"linked backing":     {"ln -s $H/f b; qemu-img create -q -f qcow2 -F raw -b b a", "f"},
		"qed backing":        {"qemu-img create -q -f qed -F raw -b $H/f a", "f"},
		"vmdk parent":        {"qemu-img create -q -f vmdk -F vmdk -b $H/f.vmdk a", "f.vmdk"},
		"flat extent":        {`printf '` + descriptor + `RW 2048 FLAT "%s" 0\n' $H/f >a`, "f"},
		"read-only extent":   {`printf '` + descriptor + `RDONLY 2048 VMFS "%s"\n' $H/f >a`, "f"},
		"sparse extent":      {`printf '` + descriptor + `RW 2048 SPARSE "%s"\n' $H/f.vmdk >a`, "f.vmdk"},
		"no title":           {`printf '#\nversion=1\nRW 2048 FLAT "%s" 0\n' $H/f >a`, "f"},
		"embedded in sparse": {"mv embedded a", "f"},
	} {
		makeImage := func(dir, host string) {
			if err := os.WriteFile(dir+"/embedded", sparseDescriptor(host+"/f"), 0o600); err != nil {
				t.Fatal(err)
			}
			imageShell(t, dir, "H="+host+"; "+test.make)
		}
		dir := t.TempDir()
		makeImage(dir, outside)
		if _, err := InspectImage(t.Context(), QEMUImg{}, dir+"/a"); !errors.Is(err, ErrForeignFile) {
			t.Errorf("%s, in another directory: %v", name, err)
		}

		dir = t.TempDir()
		host := dir
		imageShell(t, dir, "cp "+outside+"/* .; chmod a-w *")
		makeImage(dir, host)
		image, err := InspectImage(t.Context(), QEMUImg{}, dir+"/a")
		if err != nil || !slices.Equal(image.ReferencedPaths, []string{host + "/" + test.reads}) {
			t.Errorf("%s, local: the chain is %q, %v", name, image.ReferencedPaths, err)
			continue
		}
		if data, err := copyToRaw(t, image); !bytes.HasPrefix(data, []byte("PRIVATE")) {
			t.Errorf("%s, local: the copy lacks the data: %v", name, err)
		}
		other := t.TempDir()
		imageShell(t, other, fmt.Sprintf("echo {} >%[1]s/.entry.json; ln -s %[1]s/a link; qemu-img create -q -u -f qcow2 -F qcow2 -b %[1]s/a %[1]s/top 1M", dir))
		for _, path := range []string{dir + "/a", other + "/link", dir + "/top"} {
			if _, err := InspectImage(t.Context(), QEMUImg{}, path); !errors.Is(err, ErrDownloadNotStandalone) {
				t.Errorf("%s, fetched, as %s: %v", name, filepath.Base(path), err)
			}
		}
	}
}

// TestForbiddenReferences covers references that are rejected even in a local image.
func TestForbiddenReferences(t *testing.T) {
	host := hostDir(t)
	for name, test := range map[string]struct{ make, want string }{
		"json:":       {`qemu-img create -q -u -f qcow2 -F raw -b "json:{\"driver\":\"file\",\"filename\":\"$H/f\"}" a 1M`, "not a path on this host"},
		"a protocol":  {"qemu-img create -q -u -f qcow2 -F raw -b nbd:unix:$H/socket a 1M", "not a path on this host"},
		"a pipe":      {"mkfifo p; qemu-img create -q -u -f qcow2 -F raw -b p a 1M", "not a regular file"},
		"a data file": {"qemu-img create -q -f qcow2 -o data_file=d a 1M", "its data is in another file"},
		"one in the base": {
			"qemu-img create -q -f qcow2 -o data_file=d b 1M; qemu-img create -q -u -f qcow2 -F qcow2 -b b a 1M",
			"its data is in another file",
		},
		"a nested extent": {`printf '` + descriptor + `RW 2048 SPARSE "embedded"\n' >a`, "names further files"},
		"a mapped LUN":    {`printf '` + descriptor + `RW 2048 VMFSRDM "embedded"\n' >a`, "type VMFSRDM"},
		"another parent":  {"qemu-img create -q -f vmdk b 1M; qemu-img create -q -f vmdk -F vmdk -b b a; cp $H/f.vmdk b", "is not the parent"},
		"an endless chain": {
			"qemu-img create -q -u -f qcow2 -F qcow2 -b d/a a 1M; ln -s . d", "based on a file that cannot be used",
		},
	} {
		dir := t.TempDir()
		if err := os.WriteFile(dir+"/embedded", sparseDescriptor(host+"/f"), 0o600); err != nil {
			t.Fatal(err)
		}
		imageShell(t, dir, "H="+host+"; "+test.make)
		if _, err := InspectImage(t.Context(), QEMUImg{}, dir+"/a"); !errors.Is(err, errBadImage) || !strings.Contains(err.Error(), test.want) {
			t.Errorf("%s: %v, want %q", name, err, test.want)
		}
	}
}

// TestRawBackingIsNotProbed checks that a raw backing file stays raw after a guest writes a qcow2
// header to it.
func TestRawBackingIsNotProbed(t *testing.T) {
	dir := hostDir(t)
	imageShell(t, dir, "qemu-img create -q -f qcow2 -F raw -b f guest.raw; truncate -s 1M guest.raw; chmod a-w guest.raw")
	imageShell(t, dir, "qemu-img create -q -f qcow2 -F raw -b guest.raw a")
	image, err := InspectImage(t.Context(), QEMUImg{}, dir+"/a")
	if err != nil || !slices.Equal(image.ReferencedPaths, []string{dir + "/guest.raw"}) {
		t.Fatalf("reads %q, %v", image.ReferencedPaths, err)
	}
	if data, err := copyToRaw(t, image); !bytes.HasPrefix(data, []byte("QFI")) {
		t.Errorf("the copy begins with %.8q: %v", data, err)
	}
}

// TestReplacedImage checks that a copy fails if the image was replaced after InspectImage, as happens
// when the library downloads a new version.
func TestReplacedImage(t *testing.T) {
	dir := hostDir(t)
	imageShell(t, dir, "qemu-img create -q -f vmdk a 1M")
	image, err := InspectImage(t.Context(), QEMUImg{}, dir+"/a")
	if err != nil {
		t.Fatal(err)
	}
	imageShell(t, dir, `printf '`+descriptor+`RW 2048 FLAT "%s" 0\n' $PWD/f >new; mv new a`)
	if _, err := copyToRaw(t, image); err == nil || !strings.Contains(err.Error(), "has changed") {
		t.Errorf("got %v", err)
	}
}

// TestDescriptorCodePage reads a snapshot of a split disk whose filenames are in Windows code
// pages, as VMware writes them.
func TestDescriptorCodePage(t *testing.T) {
	dir := hostDir(t)
	imageShell(t, dir, `mv f Büro€-f001.vmdk; printf LAST >日本.vmdk; truncate -s 1M 日本.vmdk
		printf '# Disk DescriptorFile\r\nencoding="windows-1252"\r\nCID=12\r\nRW 2048 FLAT "B\374ro\200-f001.vmdk" 0\r\n' >表.vmdk
		printf 'RW 2048 FLAT "B\374ro\200-f001.vmdk" 0\r\n' >>表.vmdk
		qemu-img create -q -f vmdk 日本-s001.vmdk 2M; qemu-io -c 'write -P 65 1M 64k' 日本-s001.vmdk
		printf '# Disk DescriptorFile\nencoding="Shift_JIS"\nparentCID=00000012\nparentFileNameHint="\225\134.vmdk"\n' >a
		printf 'RW 4096 SPARSE "\223\372\226\173-s001.vmdk"\n' >>a; chmod a-w *.vmdk`)
	image, err := InspectImage(t.Context(), QEMUImg{}, dir+"/a")
	if err != nil {
		t.Fatal(err)
	}
	if data, err := copyToRaw(t, image); len(data) != 2*imageMib || !bytes.HasPrefix(data, []byte("PRIVATE")) || data[imageMib] != 'A' {
		t.Errorf("the copy has the wrong size (%d bytes) or content: %v", len(data), err)
	}
}

// TestCopyKeepsTheReserve checks that copying a small compressed image to a file system that cannot
// hold it fails and leaves no file.
func TestCopyKeepsTheReserve(t *testing.T) {
	needtest.Root(t)
	dir, small := t.TempDir(), t.TempDir()
	if err := unix.Mount("none", small, "tmpfs", 0, "size=4m"); err != nil {
		t.Fatal(err)
	}
	defer func() { _ = unix.Unmount(small, unix.MNT_DETACH) }()
	imageShell(t, dir, "qemu-img create -q -f qcow2 a 8M; qemu-io -c 'write -c -P 1 0 8M' a; head -c 4150000 /dev/zero >"+small+"/guest")
	image, err := InspectImage(t.Context(), QEMUImg{}, dir+"/a")
	if err != nil {
		t.Fatal(err)
	}
	err = image.CopyTo(t.Context(), QEMUImg{}, CreateOptions{Path: small + "/disk", Format: "raw"})
	if left, _ := os.ReadDir(small); !errors.Is(err, ErrFreeSpaceReserved) || len(left) != 1 {
		t.Errorf("got %v, and the files %v", err, left)
	}
}

func FuzzReadHeader(f *testing.F) {
	f.Add(sparseDescriptor("a"))
	f.Add([]byte("# Disk DescriptorFile\nencoding=\"GBK\"\nRW 1 FLAT \"\xc1\xaa\" 0\n"))
	f.Add([]byte("QFI\xfb\x00\x00\x00\x03\x00\x00\x00\x00\x00\x00\x00\x14\x00\x00\x00\x01a"))
	f.Add([]byte("QED\x00"))
	f.Add([]byte(vhdFooterMagic))
	f.Fuzz(func(t *testing.T, data []byte) {
		h, err := readHeader(io.NewSectionReader(bytes.NewReader(data), 0, int64(len(data))), "")
		if err == nil && (h.format == "" || len(h.extents) > 0 && h.firstReference() == "") {
			t.Errorf("accepted %+v", h)
		}
	})
}

func TestInspectInPlaceRejectsOverlayOfDownload(t *testing.T) {
	host, fetched := hostDir(t), t.TempDir()
	own := filepath.Dir(fetched)
	imageShell(t, fetched, "echo {} >.entry.json; qemu-img create -q -f qcow2 -F raw -b "+host+"/f a; chmod a-w a "+host+"/f")
	imageShell(t, own, "chmod a+rx . "+fetched+"; qemu-img create -q -f qcow2 -F qcow2 -b "+fetched+"/a overlay")
	if image, err := InspectExistingDisk(t.Context(), QEMUImg{}, own+"/overlay", "qcow2"); !errors.Is(err, ErrDownloadNotStandalone) {
		t.Errorf("the guest would read %q: %v", image.ReferencedPaths, err)
	}
}

func TestFilesOfADiskThatIsUsedInPlace(t *testing.T) {
	const overlay = "qemu-img create -q -u -f qcow2 -F raw d/top 1M -b "
	for made, isAccepted := range map[string]bool{
		"mv f d/; " + overlay + "f":                                                                     true,
		"chmod a+rx . ..; " + overlay + "../f":                                                          true,
		"mv f d/; chmod u+w d/f; " + overlay + "f":                                                      false,
		"chmod a+rx . ..; chmod u+w f; " + overlay + "../f":                                             false,
		"cd d; qemu-img create -q -f qcow2 -o data_file=$PWD/kept.raw top 1M":                           false,
		"cd d; qemu-img create -q -f qcow2 -o data_file=$PWD/top.raw top 1M":                            true,
		"chmod 700 .; " + overlay + "../f":                                                              false,
		"chmod a+rx . ..; chmod 400 f; ln -s ../f d/link; " + overlay + "link":                          false,
		"chmod a+rx . ..; mv f d/guest; " + overlay + "guest":                                           false,
		"mkdir d/pool; mv f d/pool; : >d/pool/.vmctl-pool; " + overlay + "pool/f":                       false,
		"chmod a+rx . ..; cd d; qemu-img create -q -f qcow2 -o data_file=data top 1M; ln -sf ../f data": false,

		`chmod 700 .; printf '` + descriptor + `RW 2048 FLAT "../f" 0\n' >d/b; chmod a-w d/b; qemu-img create -q -f qcow2 -F vmdk -b b d/top`: false,
	} {
		dir, err := os.MkdirTemp("/tmp", "public")
		if err != nil {
			t.Fatal(err)
		}
		defer os.RemoveAll(dir)
		imageShell(t, dir, "mkdir -p host/d; cd host; truncate -s 1M f; chmod a-w f; "+made)

		dir += "/host/d"
		_, err = InspectExistingDisk(t.Context(), QEMUImg{}, dir+"/top", "qcow2", dir+"/guest")
		if (err == nil) != isAccepted || (err != nil && !errors.Is(err, ErrForeignFile)) {
			t.Errorf("%s: %v", made, err)
		}
	}
}
