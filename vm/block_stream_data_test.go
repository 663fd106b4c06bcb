package vm

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"net"
	"os/exec"
	"path/filepath"
	"strings"
	"sync/atomic"
	"testing"

	"vmctl/store/sparse"
	"vmctl/vm/disk"
	"vmctl/vm/nbd"
	"vmctl/vm/qmp"
	"vmctl/vm/qmp/qmptest"
	"vmctl/vm/specs"
)

const backupPattern = 9

// sparseBackup is a disk in a backup. It counts what QEMU asks for.
type sparseBackup struct {
	size         int64
	data         sparse.Ranges
	read, mapped atomic.Int64
}

func (b *sparseBackup) Size() int64 { return b.size }

func (b *sparseBackup) ReadAt(p []byte, offset int64) (int, error) {
	b.read.Add(int64(len(p)))
	for _, r := range b.dataIn(sparse.Between(offset, offset+int64(len(p)))) {
		for i := r.Start; i < r.End; i++ {
			p[i-offset] = backupPattern
		}
	}
	return len(p), nil
}

func (b *sparseBackup) DataRanges(within sparse.Range) (sparse.Ranges, error) {
	b.mapped.Add(within.Len())
	return b.dataIn(within), nil
}

func (b *sparseBackup) dataIn(within sparse.Range) sparse.Ranges {
	return within.Without(within.Without(b.data))
}

type viewDevice struct {
	disk.Qcow2View
	unusedWrites
}

type unusedWrites struct{ nbd.Device }

// serve exports the backup until the test ends, and makes it the backing file of an empty image.
func (b *sparseBackup) serve(t *testing.T, image, socket string) Stream {
	must(t, disk.QEMUImg{}.SetNBDBacking(t.Context(), image, socket, "root"))
	listener, err := net.Listen("unix", socket)
	must(t, err)
	export := nbd.Export{Device: viewDevice{Qcow2View: disk.Qcow2View{Disk: b}}, ReadOnly: true}
	server := nbd.NewServer(map[string]nbd.Export{"root" + disk.Qcow2ExportSuffix: export}, slog.New(slog.DiscardHandler))
	served := make(chan error, 1)
	go func() { served <- server.Serve(t.Context(), listener) }()
	t.Cleanup(func() { must(t, <-served) })

	stream := streamEverything(t, func(int64, int64) {})
	stream.DataRanges = func(_ context.Context, within sparse.Range) (sparse.Ranges, error) { return b.dataIn(within), nil }
	return stream
}

// newOverlay returns an empty image on top of the backup.
func (b *sparseBackup) newOverlay(t *testing.T) (dir, image string, _ Stream) {
	dir = shortDir(t)
	image = filepath.Join(dir, "disk.qcow2")
	runImageTool(t, "qemu-img", "create", "-f", "qcow2", image, fmt.Sprint(b.size))
	return dir, image, b.serve(t, image, filepath.Join(dir, "base"))
}

// checkPatterns reads an image without the caches of its QEMU, as the next QEMU would after a crash.
func checkPatterns(t *testing.T, image string, want map[sparse.Range]int) {
	t.Helper()
	args := []string{"qemu-io", "-r", "-U", image}
	for r, pattern := range want {
		args = append(args, "-c", fmt.Sprintf("read -q -P %d %d %d", pattern, r.Start, r.Len()))
	}
	runImageTool(t, args...)
}

func TestStreamSkipsHoles(t *testing.T) {
	t.Parallel()
	const size = 4<<40 + 512
	backup := &sparseBackup{size: size, data: sparse.Ranges{
		{Start: 1 << 20, End: 3 << 20}, {Start: 1<<40 - 70000, End: 1<<40 + 70000}, {Start: size - 1000, End: size},
	}}
	dir, image, stream := backup.newOverlay(t)
	qemu := qmptest.StartRealQEMU(t, dir, image)

	must(t, BlockDevice{Monitor: qemu, Name: "root"}.StreamFromBacking(t.Context(), stream))

	// The job may pass some holes before it is paused.
	if read, mapped := backup.read.Load(), backup.mapped.Load(); read > 3<<20 || mapped > size/16 {
		t.Errorf("QEMU has read %d bytes, and the map of %d GiB", read, mapped>>30)
	}
	if hasBacking, err := disk.HasBackingFile(image); hasBacking || err != nil {
		t.Errorf("the image still has its backing file: %v", err)
	}
	want := map[sparse.Range]int{{Start: 0, End: 1 << 20}: 0}
	for _, r := range backup.data {
		want[r] = backupPattern
	}
	checkPatterns(t, image, want)
}

func TestGuestReadsAreStoredDuringAStream(t *testing.T) {
	t.Parallel()
	backup := &sparseBackup{size: 1 << 40, data: sparse.Ranges{{Start: 1 << 39, End: 1<<39 + 1<<20}}}
	dir, image, stream := backup.newOverlay(t)
	qemu := qmptest.StartRealQEMU(t, dir, image)
	stream.Progress = func(int64, int64) {
		for range 3 {
			qemu.RunQEMUIO(t, fmt.Sprintf("read -P %d 512G 1M", backupPattern))
		}
	}

	must(t, BlockDevice{Monitor: qemu, Name: "root"}.StreamFromBacking(t.Context(), stream))

	if read := backup.read.Load(); read != 1<<20 {
		t.Errorf("%d bytes were fetched for 1 MiB", read)
	}
}

// hookedMonitor calls a function before each command.
type hookedMonitor struct {
	qmp.Executor
	before func()
}

func (m hookedMonitor) Execute(ctx context.Context, command string, args, reply any) error {
	m.before()
	return m.Executor.Execute(ctx, command, args, reply)
}

// The agent dies before each command in turn. The guest then writes, zeroes and discards, in data and in a hole. The image must be right
// for a QEMU that starts at that moment, and after the next agent has completed it.
func TestStreamInterruptedAnywhere(t *testing.T) {
	t.Parallel()
	const cluster, data, hole = 64 << 10, 1 << 39, 1 << 38
	for commands, isComplete := 0, false; !isComplete; commands++ {
		isPassed := t.Run(fmt.Sprint(commands), func(t *testing.T) {
			backup := &sparseBackup{size: 1 << 40, data: sparse.Ranges{{Start: data, End: data + 16*cluster}}}
			dir, image, stream := backup.newOverlay(t)
			qemu := qmptest.StartRealQEMU(t, dir, image)
			device := BlockDevice{Monitor: &dyingMonitor{qemu, commands}, Name: "root"}
			err := device.StreamFromBacking(t.Context(), stream)
			isComplete = err == nil
			if !isComplete && !errors.Is(err, qmp.ErrClosed) {
				t.Fatal(err)
			}
			checkPatterns(t, image, map[sparse.Range]int{backup.data[0]: backupPattern})

			want := map[sparse.Range]int{}
			for start, old := range map[int64]int{data: backupPattern, hole: 0} {
				qemu.RunQEMUIO(t, fmt.Sprintf("write -P 7 %d 4k", start))
				qemu.RunQEMUIO(t, fmt.Sprintf("write -z -u %d %d", start+cluster, cluster+4096))
				qemu.RunQEMUIO(t, fmt.Sprintf("discard %d %d", start+3*cluster, cluster))
				want[sparse.Between(start, start+4096)] = 7
				want[sparse.Between(start+4096, start+cluster)] = old
				want[sparse.Between(start+cluster, start+2*cluster+4096)] = 0
				want[sparse.Between(start+2*cluster+4096, start+3*cluster)] = old
				want[sparse.Between(start+4*cluster, start+16*cluster)] = old
			}
			qemu.RunQEMUIO(t, "flush")
			// A job's filter drops discards. What the guest finds there now must stay.
			discarded := sparse.Between(data+3*cluster, data+4*cluster)
			want[discarded] = 0
			if exec.Command("qemu-io", "-r", "-U", image, "-c", fmt.Sprintf("read -P 0 %d 512", discarded.Start)).Run() != nil {
				want[discarded] = backupPattern
			}
			checkPatterns(t, image, want)

			device.Monitor = qemu
			must(t, device.StreamFromBacking(t.Context(), stream))
			checkPatterns(t, image, want)
			checkStreamLeftNothing(t, qemu, image)
		})
		if !isPassed {
			break
		}
	}
}

func checkStreamLeftNothing(t *testing.T, monitor qmp.Executor, image string) {
	t.Helper()
	if hasBacking, err := disk.HasBackingFile(image); hasBacking || err != nil {
		t.Errorf("the image still has its backing file: %v", err)
	}
	for _, query := range []string{"query-jobs", "query-block-exports"} {
		var left []any
		must(t, monitor.Execute(t.Context(), query, qmpObject{}, &left))
		if len(left) > 0 {
			t.Errorf("%s: %v", query, left)
		}
	}
	graph, err := queryBlockNodes(t.Context(), monitor)
	must(t, err)
	if _, isLeft := graph["empty0"]; isLeft || graph["d0"].DetectZeroes != "unmap" {
		t.Errorf("the nodes are now %+v", graph)
	}
}

// Release 0.5.0 leaves a job that runs.
func TestStreamTakesOverARunningJob(t *testing.T) {
	t.Parallel()
	backup := &sparseBackup{size: 4 << 40, data: sparse.Ranges{{Start: 3 << 40, End: 3<<40 + 1<<20}}}
	dir, image, stream := backup.newOverlay(t)
	device := BlockDevice{Monitor: qmptest.StartRealQEMU(t, dir, image), Name: "root"}
	must(t, device.ensureStreamJob(t.Context(), "d0"))

	must(t, device.StreamFromBacking(t.Context(), stream))

	if mapped := backup.mapped.Load(); mapped > backup.size/16 {
		t.Errorf("QEMU has read the map of %d GiB", mapped>>30)
	}
	checkPatterns(t, image, map[sparse.Range]int{backup.data[0]: backupPattern})
	checkStreamLeftNothing(t, device.Monitor, image)
}

// A SATA disk's flush filter has two paths to the image. The guest commits between all commands.
func TestStreamBelowTheFlushFilter(t *testing.T) {
	t.Parallel()
	g := newSATAGuest(t, specs.FormatQcow2)
	base := filepath.Join(shortDir(t), "base")
	runImageTool(t, "qemu-img", "create", "-f", "qcow2", base, fmt.Sprint(testDiskSize))
	runImageTool(t, "qemu-io", "-c", "write -P 7 56M 4M", base)
	runImageTool(t, "qemu-img", "rebase", "-u", "-F", "qcow2", "-b", base, g.image.Path)
	g.offsets = []int{59}
	g.start(realPlatform(t))

	device := g.blockDevice(0)
	device.Monitor = hookedMonitor{g.monitor, func() { g.commitAt(len(g.offsets) % 50) }}
	must(t, device.StreamFromBacking(t.Context(), streamEverything(t, func(int64, int64) {})))

	runImageTool(t, "truncate", "-s", "0", base)
	g.killAndCheck()
}

// deafImage ignores requests to prefetch, as an inactive image does.
type deafImage struct{}

func (deafImage) Size() int64                                   { return 1 << 20 }
func (deafImage) Missing(r sparse.Range) (sparse.Ranges, error) { return sparse.Ranges{r}, nil }
func (deafImage) Prefetch(sparse.Range) error                   { return nil }

func TestStreamFailsUnlessQEMUHasCopied(t *testing.T) {
	err := prefetchData(t.Context(), deafImage{}, streamEverything(t, func(int64, int64) {}))
	if err == nil || !strings.Contains(err.Error(), "has not copied") {
		t.Errorf("got %v", err)
	}
}
