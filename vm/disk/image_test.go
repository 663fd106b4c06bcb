package disk

import (
	"context"
	"errors"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"syscall"
	"testing"
)

const imageMib = 1 << 20

func imageQemuImg(t *testing.T, args ...string) {
	t.Helper()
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
