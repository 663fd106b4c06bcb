package disk

import (
	"context"
	"crypto/rand"
	"errors"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"syscall"
	"testing"

	"vmctl/store/needtest"
)

const imageMib = 1 << 20

func imageQemuImg(t *testing.T, args ...string) {
	t.Helper()
	needtest.QEMU(t)
	if out, err := exec.Command("qemu-img", args...).CombinedOutput(); err != nil {
		t.Fatalf("qemu-img %v: %v\n%s", args, err, out)
	}
}

func TestInspect(t *testing.T) {
	dir := t.TempDir()
	raw, base, middle, top := dir+"/a.raw", dir+"/base.qcow2", dir+"/middle.qcow2", dir+"/top.qcow2"
	if err := os.WriteFile(raw, make([]byte, imageMib), 0o600); err != nil {
		t.Fatal(err)
	}
	imageQemuImg(t, "create", "-q", "-f", "qcow2", base, "2M")
	imageQemuImg(t, "create", "-q", "-f", "qcow2", "-F", "qcow2", "-b", "base.qcow2", middle) // relative
	imageQemuImg(t, "create", "-q", "-f", "qcow2", "-F", "qcow2", "-b", middle, top, "3M")
	imageQemuImg(t, "create", "-q", "-f", "vmdk", dir+"/a.vmdk", "1M")
	imageShell(t, dir, "chmod a-w base.qcow2 middle.qcow2")
	tests := []Image{
		{Path: raw, Format: "raw", Size: imageMib},
		{Path: base, Format: "qcow2", Size: 2 * imageMib},
		{Path: dir + "/a.vmdk", Format: "vmdk", Size: imageMib},
		{Path: top, Format: "qcow2", Size: 3 * imageMib, ReferencedPaths: []string{middle, base}},
	}
	for _, want := range tests {
		got, err := InspectImage(t.Context(), QEMUImg{}, want.Path)
		if err != nil || got.Format != want.Format || got.Size != want.Size || !slices.Equal(got.ReferencedPaths, want.ReferencedPaths) {
			t.Errorf("got %+v, %v, want %+v", got, err, want)
		}
	}
}

func TestInspectRefuses(t *testing.T) {
	dir := t.TempDir()
	empty, fifo, orphan, loop, net, data := dir+"/empty", dir+"/fifo", dir+"/orphan", dir+"/loop", dir+"/net", dir+"/data"
	if err := errors.Join(os.WriteFile(empty, nil, 0o600), syscall.Mkfifo(fifo, 0o600)); err != nil {
		t.Fatal(err)
	}
	imageQemuImg(t, "create", "-q", "-u", "-f", "qcow2", "-F", "raw", "-b", dir+"/gone", orphan, "1M")
	imageQemuImg(t, "create", "-q", "-u", "-f", "qcow2", "-F", "qcow2", "-b", orphan, loop, "1M")
	imageQemuImg(t, "rebase", "-u", "-f", "qcow2", "-F", "qcow2", "-b", loop, loop)
	imageQemuImg(t, "create", "-q", "-u", "-f", "qcow2", "-F", "raw", "-b", "nbd://127.0.0.1:1/x", net, "1M")
	imageQemuImg(t, "create", "-q", "-f", "qcow2", "-o", "data_file="+dir+"/data.raw", data, "1M")
	tests := map[string]string{
		dir + "/gone": "no such file",
		dir:           "not a regular file",
		fifo:          "not a regular file",
		empty:         "empty",
		"image.raw":   "absolute",
		orphan:        "based on a file that cannot be used",
		loop:          "based on itself",
		net:           "based on a file that cannot be used",
		data:          "its data is in another file",
	}
	for path, want := range tests {
		_, err := InspectImage(t.Context(), QEMUImg{}, path)
		if !errors.Is(err, errBadImage) || !strings.Contains(err.Error(), want) {
			t.Errorf("%s: got %v, want %q", filepath.Base(path), err, want)
		}
	}
}

func TestInspectCanceled(t *testing.T) {
	path := filepath.Join(t.TempDir(), "a")
	if err := os.WriteFile(path, make([]byte, imageMib), 0o600); err != nil {
		t.Fatal(err)
	}
	ctx, cancel := context.WithCancel(t.Context())
	cancel()
	if _, err := InspectImage(ctx, QEMUImg{}, path); !errors.Is(err, context.Canceled) || errors.Is(err, errBadImage) {
		t.Errorf("error: %v", err)
	}
}

// TestInspectRefusesIncomplete checks that a truncated image, as left by an interrupted download,
// is rejected while the intact image is accepted.
func TestInspectRefusesIncomplete(t *testing.T) {
	dir := t.TempDir()
	raw := dir + "/raw"
	data := make([]byte, 8<<20)
	if _, err := rand.Read(data); err != nil { // an empty disk takes no space in some formats
		t.Fatal(err)
	}
	if err := os.WriteFile(raw, data, 0o600); err != nil {
		t.Fatal(err)
	}
	for _, kind := range []string{"qcow2", "vmdk", "vmdk,streamOptimized", "vmdk,monolithicFlat", "vhdx", "vhdx,fixed", "vdi", "vpc", "qed"} {
		format, subformat, _ := strings.Cut(kind, ",")
		path, args := dir+"/disk."+format, []string{"convert", "-S", "0", "-O", format}
		if subformat != "" {
			args = append(args, "-o", "subformat="+subformat)
		}
		imageQemuImg(t, append(args, raw, path)...)
		check := func() error {
			_, err := InspectImage(t.Context(), QEMUImg{}, path)
			return err
		}
		if err := check(); err != nil {
			t.Errorf("a whole %s: %v", kind, err)
		}
		file := path
		if subformat == "monolithicFlat" {
			file = dir + "/disk-flat.vmdk"
		}
		stat, err := os.Stat(file)
		if err != nil {
			t.Fatal(err)
		}
		for _, quarters := range []int64{3, 1} {
			if err := os.Truncate(file, stat.Size()*quarters/4); err != nil {
				t.Fatal(err)
			}
			if err := check(); err == nil || !strings.Contains(err.Error(), "damaged or incomplete") {
				t.Errorf("%d quarters of a %s: %v", quarters, kind, err)
			}
		}
	}
}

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
