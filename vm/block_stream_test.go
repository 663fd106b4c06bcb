package vm

import (
	"context"
	"fmt"
	"log/slog"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"

	"vmctl/store/needtest"
	"vmctl/store/sparse"
	"vmctl/vm/disk"
	"vmctl/vm/qmp/qmptest"
	"vmctl/vm/sandbox"
)

func runImageTool(t *testing.T, args ...string) string {
	t.Helper()
	needtest.QEMU(t)
	out, err := exec.Command(args[0], args[1:]...).CombinedOutput()
	if err != nil {
		t.Fatalf("%q: %v: %s", args, err, out)
	}
	return string(out)
}

// streamEverything returns a Stream that knows of no hole in the backing image.
func streamEverything(t *testing.T, progress func(done, total int64)) Stream {
	everything := func(_ context.Context, within sparse.Range) (sparse.Ranges, error) { return sparse.Ranges{within}, nil }
	return Stream{DataRanges: everything, NBDSocket: filepath.Join(shortDir(t), "nbd"), Progress: progress}
}

// A drive that fails at the end of a stream must leave the image with its backing file, and the stream with an error.
func TestStreamOnAFailingDrive(t *testing.T) {
	for name, rule := range map[string]qmpObject{
		"the tables": {"event": "l2_update", "iotype": "write", "sector": 512}, // the first L2 table is the fifth cluster
		"the header": {"event": "write_aio", "iotype": "write", "sector": 0},
	} {
		t.Run(name, func(t *testing.T) {
			dir := t.TempDir()
			base, image, other := filepath.Join(dir, "base"), filepath.Join(dir, "image"), filepath.Join(dir, "other")
			runImageTool(t, "truncate", "-s", "1M", base, other)
			runImageTool(t, "qemu-io", "-f", "raw", "-c", "write -P 7 0 1M", base)
			runImageTool(t, "qemu-img", "create", "-f", "qcow2", "-F", "raw", "-b", base, image)
			runImageTool(t, "qemu-io", "-c", "write -P 7 0 64k", image)
			qemu, nodes := qmptest.StartRealQEMU(t, dir, other), InitialBlockNodes(1)
			file := qmpObject{"driver": "file", "node-name": nodes.File, "filename": image}
			drive := qmpObject{"driver": "blkdebug", "image": file, "inject-error": []any{rule}}
			if err := qemu.Execute(t.Context(), "blockdev-add", qmpObject{"driver": "qcow2", "node-name": nodes.Format, "file": drive}, nil); err != nil {
				t.Fatal(err)
			}
			stream := streamEverything(t, func(int64, int64) {})
			for attempt := range 2 {
				if err := (BlockDevice{Monitor: qemu, SlotNumber: 1, Name: "data"}).StreamFromBacking(t.Context(), stream); err == nil {
					t.Errorf("attempt %d has succeeded", attempt)
				}
			}
			runImageTool(t, "qemu-img", "compare", "-U", base, image)
		})
	}
}

// No guest flushes the image during an offline stream. A crash must still not cost all that has been copied.
func TestOfflineStreamStoresItsProgress(t *testing.T) {
	qemu, _ := exec.LookPath("qemu-system-x86_64")
	defer sandbox.SetPolicy(sandbox.Policy{Disabled: qemu == os.Getenv("VMCTL_NEWER_QEMU")})() // its wrapper needs root
	stream := OfflineStream{QEMU: "qemu-system-x86_64", Layout: Layout{Runtime: t.TempDir()}, Log: slog.New(slog.DiscardHandler)}
	base, image, socket := filepath.Join(stream.Layout.Runtime, "base"), filepath.Join(stream.Layout.Runtime, "image"), stream.Layout.InstantRestoreNBDSocket()
	runImageTool(t, "qemu-img", "create", "-f", "qcow2", "-o", "preallocation=metadata", base, "10G")
	runImageTool(t, "qemu-img", "create", "-f", "qcow2", image, "10G")
	if err := (disk.QEMUImg{}).SetNBDBacking(t.Context(), image, socket, ""); err != nil {
		t.Fatal(err)
	}
	ctx, cancel := context.WithCancel(t.Context())
	defer cancel()
	runImageTool(t, "qemu-nbd", "--fork", "-r", "-f", "raw", "-x", disk.Qcow2ExportSuffix, "-k", socket, base) // exits with its client
	var stored string
	err := stream.StreamFromBacking(ctx, "", image, streamEverything(t, func(done, _ int64) {
		if done > 200<<20 {
			alone := fmt.Sprintf(`json:{"driver": "qcow2", "backing": null, "file": {"driver": "file", "filename": %q}}`, image)
			stored = runImageTool(t, "qemu-img", "map", "-U", "--output=json", "--max-length=64k", alone)
			cancel()
		}
	}))
	if !strings.Contains(stored, `"present": true`) {
		t.Errorf("the first cluster is not stored after 200 MiB: %s (%v)", stored, err)
	}
}
