package convert

import (
	"bytes"
	"context"
	"crypto/sha1"
	"crypto/sha256"
	"errors"
	"fmt"
	"math/rand/v2"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"golang.org/x/text/encoding/unicode"

	"vmctl/store/needtest"
	"vmctl/vm/disk"
)

const (
	mib      = 1 << 20
	emptyOVF = "<Envelope/>"
)

// shell runs shell commands in dir.
func shell(t *testing.T, dir, commands string) {
	t.Helper()
	command := exec.CommandContext(t.Context(), "sh", "-ec", commands)
	command.Dir = dir
	if out, err := command.CombinedOutput(); err != nil {
		t.Fatalf("%s: %v: %s", commands, err, out)
	}
}

// writeTestDisk writes a disk with known data and a range of zeros, and returns its contents.
func writeTestDisk(t *testing.T, path string) []byte {
	t.Helper()
	data := make([]byte, 4*mib)
	_, _ = rand.NewChaCha8([32]byte{1}).Read(data[:mib])
	copy(data[3*mib:], data[:mib/2])
	if err := os.WriteFile(path, data, 0o600); err != nil {
		t.Fatal(err)
	}
	return data
}

// importDisk copies a disk of a bundle as an import does, and returns its contents.
func importDisk(ctx context.Context, t *testing.T, s *ImportSource, name string) ([]byte, error) {
	t.Helper()
	if s.NeedsUnpack([]string{name}) {
		if err := s.Unpack(ctx, t.TempDir(), []string{name}, func(int64) {}); err != nil {
			return nil, err
		}
	}
	source, err := s.ResolveDisk(Disk{File: name})
	if err != nil {
		return nil, err
	}
	info, err := disk.UntrustedImageConverter{}.CheckAndMeasure(ctx, source)
	if err != nil {
		return nil, err
	}
	to := filepath.Join(t.TempDir(), "disk.raw")
	if err := (disk.QEMUImg{}).Create(ctx, disk.CreateOptions{Path: to, Format: "raw", Size: info.Size}); err != nil {
		return nil, err
	}
	if err := (disk.UntrustedImageConverter{}).CopyToRaw(ctx, source, to, func(float64) {}); err != nil {
		return nil, err
	}
	return os.ReadFile(to)
}

// TestBundleDiskFormats reads the supported disk formats from a directory and from each common kind
// of archive.
func TestBundleDiskFormats(t *testing.T) {
	needtest.QEMU(t)
	needtest.Programs(t, "zip", "gzip", "tar")
	dir := t.TempDir()
	want := writeTestDisk(t, filepath.Join(dir, "disk.raw"))
	shell(t, dir, `
		printf '<Envelope/>' >web.ovf
		qemu-img convert -O vmdk -o subformat=streamOptimized disk.raw stream.vmdk
		qemu-img convert -O vmdk disk.raw sparse.vmdk
		qemu-img convert -O vmdk -o subformat=monolithicFlat disk.raw flat.vmdk
		qemu-img convert -O vmdk -o subformat=twoGbMaxExtentSparse disk.raw split.vmdk
		qemu-img convert -O qcow2 -c disk.raw disk.qcow2
		qemu-img create -q -f qcow2 -F qcow2 -b disk.qcow2 above.qcow2
		qemu-img convert -O vdi disk.raw disk.vdi
		qemu-img convert -O vhdx disk.raw disk.vhdx
		qemu-img convert -O vpc -o force_size=on disk.raw disk.vhd
		qemu-img convert -O vpc -o subformat=fixed,force_size=on disk.raw fixed.vhd
		gzip -k disk.raw stream.vmdk
		xz -k stream.vmdk
		mkdir sub
		cp web.ovf stream.vmdk sub`)
	const ustar = "tar -cf web.ova --format=ustar ._web.ovf web.ovf stream.vmdk disk.vhdx flat.vmdk flat-flat.vmdk fixed.vhd disk.raw.gz"
	for archive, disks := range map[string]string{
		"": "stream.vmdk sparse.vmdk flat.vmdk split.vmdk disk.qcow2 above.qcow2 disk.vdi disk.vhdx disk.vhd fixed.vhd " +
			"disk.raw disk.raw.gz stream.vmdk.gz stream.vmdk.xz",
		ustar: "disk.vhdx flat.vmdk fixed.vhd disk.raw.gz",
		"tar -cf web.ova --format=pax web.ovf disk.vdi":             "disk.vdi",
		"tar -cf web.ova sub":                                       "stream.vmdk",
		"tar -czf web.ova disk.vhdx web.ovf":                        "disk.vhdx",
		"tar -cJf web.ova web.ovf stream.vmdk":                      "stream.vmdk",
		"zip -q web.ova web.ovf stream.vmdk disk.raw":               "stream.vmdk disk.raw",
		"zip -q -0 web.ova web.ovf stream.vmdk":                     "stream.vmdk",
		"cp stream.vmdk web.ova && rm -f web.ovf && touch -r . new": "web.ova",
	} {
		path := filepath.Join(dir, "web.ovf")
		if archive != "" {
			path = filepath.Join(dir, "web.ova")
			shell(t, dir, "touch ._web.ovf; rm -f web.ova; printf '<Envelope/>' >web.ovf; "+archive)
		} else {
			shell(t, dir, "printf '<Envelope/>' >web.ovf")
		}
		s, err := OpenImportSource(t.Context(), path, "")
		if err != nil {
			t.Errorf("%s: %v", archive, err)
			continue
		}
		if name, got, err := s.ReadVMDescription(); err != nil || s.StandaloneDiskName() == "" && (string(got) != emptyOVF || name != "web.ovf") {
			t.Errorf("%s: description %s %q, %v", archive, name, got, err)
		}
		for _, name := range strings.Fields(disks) {
			if got, err := importDisk(t.Context(), t, s, name); err != nil || !bytes.Equal(got, want) {
				t.Errorf("%s: %s: %d bytes, not those of the disk: %v", archive, name, len(got), err)
			}
		}
	}
}

// TestBundleRejectsBadInput checks that escaping, malformed and truncated input is rejected within
// seconds with a clear error, and that nothing it refers to is opened.
func TestBundleRejectsBadInput(t *testing.T) {
	needtest.QEMU(t)
	needtest.Programs(t, "zip", "gzip", "tar")
	secret := filepath.Join(t.TempDir(), "secret.raw")
	writeTestDisk(t, secret)
	for name, test := range map[string]struct {
		make, path, disk string
		want             error
		say              string
	}{
		"up":             {"mv disk.raw ..; printf x >web.ovf", "web.ovf", "../disk.raw", ErrOutsideImportSource, ""},
		"absolute":       {"printf x >web.ovf", "web.ovf", secret, ErrOutsideImportSource, "another directory"},
		"link":           {"printf x >web.ovf; ln -s " + secret + " a.raw", "web.ovf", "a.raw", ErrOutsideImportSource, ""},
		"directory link": {"printf x >web.ovf; ln -s " + filepath.Dir(secret) + " d", "web.ovf", "d/secret.raw", ErrOutsideImportSource, ""},
		"fifo":           {"printf x >web.ovf; mkfifo a.raw", "web.ovf", "a.raw", ErrInvalidImportSource, "not a regular file"},
		"backing":        {"qemu-img create -q -u -f qcow2 -F raw -b " + secret + " a.qcow2 4M", "a.qcow2", "a.qcow2", ErrOutsideImportSource, ""},
		"backing of json": {
			`qemu-img create -q -u -f qcow2 -F raw -b 'json:{"driver":"file","filename":"` + secret + `"}' a.qcow2 4M`,
			"a.qcow2", "a.qcow2", ErrInvalidImportSource, "not there",
		},
		"based on itself": {
			"qemu-img create -q -f qcow2 a.qcow2 4M; qemu-img rebase -u -F qcow2 -b a.qcow2 a.qcow2",
			"a.qcow2", "a.qcow2", ErrInvalidImportSource, "itself",
		},
		"extent": {
			`printf '# Disk DescriptorFile\nversion=1\nRW 2048 FLAT "` + secret + `" 0\n' >a.vmdk`,
			"a.vmdk", "a.vmdk", ErrOutsideImportSource, "",
		},
		"extent, in lines": {
			`printf '# Disk DescriptorFile\nversion=1\nRW\n2048\nSPARSE\n"` + secret + `"\n' >a.vmdk`,
			"a.vmdk", "a.vmdk", ErrOutsideImportSource, "",
		},
		"extent, linked": {
			`ln -s ` + secret + ` b.vmdk; printf '# Disk DescriptorFile\nversion=1\nRW 2048 FLAT "b.vmdk" 0\n' >a.vmdk`,
			"a.vmdk", "a.vmdk", ErrOutsideImportSource, "",
		},
		"extent, distant": {
			`printf '# Disk DescriptorFile\nversion=1\nRW 2048 SPARSE "nbd:127.0.0.1:1"\n' >a.vmdk`,
			"a.vmdk", "a.vmdk", ErrOutsideImportSource, "",
		},
		"tar up":   {"printf x >web.ovf; tar -cPf a.ova web.ovf --transform 's|disk|../disk|' disk.raw", "a.ova", "", ErrOutsideImportSource, ""},
		"tar link": {"printf x >web.ovf; ln -s " + secret + " b.raw; tar -cf a.ova web.ovf b.raw", "a.ova", "b.raw", ErrOutsideImportSource, "link"},
		"tar cut": {
			"printf x >web.ovf; tar -cf b.ova web.ovf disk.raw; head -c 3000000 b.ova >a.ova",
			"a.ova", "", ErrInvalidImportSource, "bytes are missing",
		},
		"gzip cut": {
			"printf x >web.ovf; tar -czf b.ova disk.raw web.ovf; head -c 900000 b.ova >a.ova",
			"a.ova", "", ErrInvalidImportSource, "truncated",
		},
		"packed disk cut":  {"gzip disk.raw; head -c 900000 disk.raw.gz >a.gz", "a.gz", "a.gz", ErrInvalidImportSource, "truncated"},
		"xz cut":           {"xz disk.raw; head -c 900000 disk.raw.xz >a.xz", "a.xz", "a.xz", ErrInvalidImportSource, "truncated"},
		"zip cut":          {"printf x >web.ovf; zip -q b.ova disk.raw web.ovf; head -c 900000 b.ova >a.ova", "a.ova", "", ErrInvalidImportSource, "truncated"},
		"much text":        {"truncate -s 10G web.ovf", "web.ovf", "", ErrInvalidImportSource, "more than 2 MiB"},
		"much packed text": {"truncate -s 30M web.ovf; tar -czf a.ova web.ovf", "a.ova", "", ErrInvalidImportSource, "more than 2 MiB"},
		"many guests":      {"touch a.ovf b.ovf", ".", "", ErrInvalidImportSource, "2 guests"},
		"nothing":          {"touch a.txt; rm disk.raw", ".", "", ErrInvalidImportSource, "no description"},
		"missing":          {"printf x >web.ovf", "web.ovf", "gone.vmdk", ErrInvalidImportSource, "not there"},
		"a web page":       {"printf '<html>' >a.vmdk", "a.vmdk", "a.vmdk", nil, "web page"},
		"differing VHD": {
			"qemu-img convert -O vpc disk.raw a.vhd; printf '\\0\\0\\0\\4' | dd of=a.vhd bs=1 seek=60 conv=notrunc status=none",
			"a.vhd", "a.vhd", nil, "merge",
		},
	} {
		t.Run(name, func(t *testing.T) {
			dir := filepath.Join(t.TempDir(), "in")
			if err := os.Mkdir(dir, 0o700); err != nil {
				t.Fatal(err)
			}
			writeTestDisk(t, filepath.Join(dir, "disk.raw"))
			shell(t, dir, test.make)
			began := time.Now()
			s, err := OpenImportSource(t.Context(), filepath.Join(dir, test.path), "")
			if err == nil {
				_, _, err = s.ReadVMDescription()
			}
			if err == nil && test.disk != "" {
				_, err = importDisk(t.Context(), t, s, test.disk)
			}
			if err == nil || test.want != nil && !errors.Is(err, test.want) || !strings.Contains(err.Error(), test.say) {
				t.Errorf("%v, want %v: %q", err, test.want, test.say)
			}
			if took := time.Since(began); took > 10*time.Second {
				t.Errorf("the rejection took %v", took)
			}
		})
	}
}

// TestDiskDir checks that a description may refer to files in the directory that the user named.
func TestDiskDir(t *testing.T) {
	needtest.QEMU(t)
	images, dir := t.TempDir(), t.TempDir()
	want := writeTestDisk(t, filepath.Join(images, "web.raw"))
	shell(t, dir, "printf x >web.xml")
	s, err := OpenImportSource(t.Context(), filepath.Join(dir, "web.xml"), images)
	if err != nil {
		t.Fatal(err)
	}
	if got, err := importDisk(t.Context(), t, s, filepath.Join(images, "web.raw")); err != nil || !bytes.Equal(got, want) {
		t.Errorf("%d bytes, %v", len(got), err)
	}
}

// TestManifest checks that files are verified against a manifest with LF or CRLF line endings.
func TestManifest(t *testing.T) {
	dir := t.TempDir()
	data := writeTestDisk(t, filepath.Join(dir, "disk.raw"))
	plain := fmt.Sprintf("SHA1(disk.raw)= %x\nSHA256 (web.ovf) = %x\n", sha1.Sum(data), sha256.Sum256([]byte(emptyOVF)))
	windows := strings.ReplaceAll(plain, "\n", "\r\n")
	powerShell, err := unicode.UTF16(unicode.LittleEndian, unicode.UseBOM).NewEncoder().String(windows)
	if err != nil {
		t.Fatal(err)
	}

	for _, manifest := range []string{plain, windows, "\ufeff" + windows, powerShell} {
		for _, archive := range []string{"", "tar -cf a.ova web.ovf web.mf disk.raw", "tar -czf a.ova web.ovf web.mf disk.raw"} {
			for _, bad := range []string{"", "web.ovf", "disk.raw"} {
				if err := errors.Join(
					os.WriteFile(filepath.Join(dir, "web.mf"), []byte(manifest), 0o600),
					os.WriteFile(filepath.Join(dir, "web.ovf"), []byte(emptyOVF), 0o600),
				); err != nil {
					t.Fatal(err)
				}
				diskData := bytes.Clone(data)
				if bad == "disk.raw" {
					diskData[5] ^= 1
				}
				if err := os.WriteFile(filepath.Join(dir, "disk.raw"), diskData, 0o600); err != nil {
					t.Fatal(err)
				}
				if bad == "web.ovf" {
					shell(t, dir, "printf ' ' >>web.ovf")
				}
				path := "web.ovf"
				if archive != "" {
					shell(t, dir, archive)
					path = "a.ova"
				}
				s, err := OpenImportSource(t.Context(), filepath.Join(dir, path), "")
				if err == nil {
					err = s.Unpack(t.Context(), t.TempDir(), []string{"disk.raw"}, func(int64) {})
				}
				if err != nil {
					t.Fatal(err)
				}
				known, err := s.VerifyManifest(t.Context(), "web.ovf", "disk.raw")
				if !known || (bad == "") != (err == nil) || err != nil && !strings.Contains(err.Error(), bad+" has changed since") {
					t.Errorf("%s, bad %q: %v, %v", archive, bad, known, err)
				}
			}
		}
	}
}
