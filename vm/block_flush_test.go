package vm

import (
	"context"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"syscall"
	"testing"

	"vmctl/vm/qmp"
	"vmctl/vm/qmp/qmptest"
	"vmctl/vm/specs"
)

// routedMonitor sends its commands to another executor.
type routedMonitor struct {
	Monitor
	executor qmp.Executor
}

func (m routedMonitor) Execute(ctx context.Context, command string, args, reply any) error {
	return m.executor.Execute(ctx, command, args, reply)
}

// rhelPlatform is realPlatform with the whitelist of RHEL's QEMU.
func rhelPlatform(t *testing.T) Platform {
	p := realPlatform(t)
	dial := p.DialMonitor
	p.DialMonitor = func(ctx context.Context, socket string) (Monitor, error) {
		monitor, err := dial(ctx, socket)
		return routedMonitor{monitor, qmptest.RHELMonitor{Executor: monitor}}, err
	}
	return p
}

// sataGuest is a paused guest with one empty SATA disk, so only the test writes to it.
type sataGuest struct {
	*Machine
	t       *testing.T
	request StartRequest
	image   DiskFile
	offsets []int // of the commits, in MiB
}

func newSATAGuest(t *testing.T, format string) *sataGuest {
	r := testRequest(t, func(s *specs.Spec) {
		s.Disks = []specs.Disk{{Name: "root", Size: testDiskSize, Bus: specs.BusSATA, Format: format}}
	})
	r.Options.Paused = true
	return &sataGuest{t: t, request: r, image: r.Layout.DiskFile(r.Spec.Disks[0], false)}
}

func (g *sataGuest) start(p Platform) {
	g.t.Cleanup(func() {
		if g.t.Failed() {
			log, _ := os.ReadFile(g.request.Layout.QEMULogPath())
			g.t.Logf("QEMU: %s", log)
		}
	})
	g.Machine = mustStart(g.t, p, g.request)
}

// commit writes to a new cluster through the guest's device, without a flush.
func (g *sataGuest) commit() {
	g.t.Helper()
	g.commitAt(len(g.offsets) + 1)
}

func (g *sataGuest) commitAt(offset int) {
	g.t.Helper()
	g.offsets = append(g.offsets, offset)
	must(g.t, g.blockDevice(0).executeHMP(g.t.Context(), fmt.Sprintf(`qemu-io -d vd0 "write -q -P 7 %dM 4k"`, offset)))
}

// killAndCheck fails unless the image has every commit after a SIGKILL.
func (g *sataGuest) killAndCheck() {
	g.t.Helper()
	must(g.t, syscall.Kill(g.guard.QEMUPID(), syscall.SIGKILL))
	<-g.Done()

	for _, offset := range g.offsets {
		runImageTool(g.t, "qemu-io", "-r", "-f", g.image.Format, "-c", fmt.Sprintf("read -P 7 %dM 4k", offset), g.image.Path)
	}
}

func (g *sataGuest) relocate(format string) {
	g.t.Helper()
	to := DiskFile{Path: filepath.Join(shortDir(g.t), "moved"), Format: format}
	runImageTool(g.t, "qemu-img", "create", "-f", format, to.Path, fmt.Sprint(testDiskSize))
	must(g.t, g.StartRelocation(g.t.Context(), 0, to, func(int64, int64) {}))
	g.commit()
	must(g.t, g.FinishRelocationCopy(g.t.Context(), 0))

	var err error
	g.image, err = g.CommitOrAbortRelocation(g.t.Context(), 0, to.Path)
	must(g.t, err)
	if g.image != to {
		g.t.Fatalf("the disk is %v", g.image)
	}
}

func (g *sataGuest) graph() map[string]blockNodeInfo {
	graph, err := queryBlockNodes(g.t.Context(), g.monitor)
	must(g.t, err)
	return graph
}

// mirror replicates the disk to another QEMU, and returns the replica's path.
func (g *sataGuest) mirror() (*DiskMirror, string) {
	ctx, dir := g.t.Context(), shortDir(g.t)
	replica, socket := filepath.Join(dir, "replica"), filepath.Join(dir, "target")
	runImageTool(g.t, "truncate", "-s", fmt.Sprint(testDiskSize), replica, replica+".unused")
	partner := BlockDevice{Monitor: qmptest.StartRealQEMU(g.t, dir, replica+".unused")}
	must(g.t, partner.ensureNBDServer(ctx, socket))
	must(g.t, partner.execute(ctx, "blockdev-add", qmpObject{"driver": "file", "node-name": "replica", "filename": replica}))
	must(g.t, partner.execute(ctx, "blockdev-add", qmpObject{"driver": "null-co", "node-name": "log", "size": int64(RequestLogSize)}))
	for node, name := range map[string]string{"replica": "root", "log": RequestLogExport("root")} {
		must(g.t, partner.execute(ctx, "block-export-add", qmpObject{"type": "nbd", "id": node, "node-name": node, "name": name, "writable": true}))
	}

	mirror := g.DiskMirror(socket, filepath.Join(dir, "nbd"))
	must(g.t, mirror.Start(ctx))
	return mirror, replica
}

func TestQcow2OnSATAKeepsUnflushedWrites(t *testing.T) {
	t.Parallel()
	for name, prepare := range map[string]func(t *testing.T, g *sataGuest){
		"after its start": func(*testing.T, *sataGuest) {},
		"under a mirror": func(t *testing.T, g *sataGuest) {
			mirror, replica := g.mirror()
			g.commit()
			runImageTool(t, "qemu-io", "-r", "-U", "-f", "raw", "-c", "read -P 7 2M 4k", replica)
			must(t, mirror.ForceStop(t.Context()))
			g.mirror()
		},
		"after its adoption": func(t *testing.T, g *sataGuest) {
			g.mirror()
			must(t, g.makeWriteThrough(t.Context()))
		},
		"under a view": func(t *testing.T, g *sataGuest) {
			views, dir := PointInTimeViews{g.blockDevice(0)}, shortDir(t)
			for n := range 2 {
				must(t, views.RemoveAll(t.Context()))
				server, err := views.Prepare(t.Context(), filepath.Join(dir, fmt.Sprint(n)), shortDir(t))
				must(t, err)
				t.Cleanup(server.Stop)
				must(t, views.ActivateAtomically(t.Context(), fmt.Sprint(n)))
				_, err = views.ExportOverNBD(t.Context(), 0, filepath.Join(dir, "nbd"), "")
				must(t, err)
			}
		},
		"after two relocations": func(t *testing.T, g *sataGuest) {
			g.mirror()
			g.relocate(specs.FormatQcow2)
			g.relocate(specs.FormatQcow2)
		},
		"after its conversion": func(t *testing.T, g *sataGuest) {
			g.mirror()
			g.relocate(specs.FormatRaw)
			if g.graph()["sata0-join"].Name != "" || !imageDescriptor(t, g.Machine, g.image.Path).IsWriteThrough() {
				t.Error("the raw image has kept the filter")
			}
		},
		"after it has grown": func(t *testing.T, g *sataGuest) {
			must(t, g.GrowDisk(t.Context(), 0, g.image, 2*testDiskSize))
			g.commitAt(100)
		},
		"after a migration": func(t *testing.T, g *sataGuest) {
			must(t, g.ResumeCPUs(t.Context()))
			must(t, g.StopCPUs(t.Context()))
			state, err := g.SaveDevices(t.Context())
			must(t, err)
			from := g.request.Layout
			g.request.Layout, g.request.Options = testLayout(t, g.Spec().UUID), StartOptions{Incoming: true}
			to := g.request.Layout.DiskFile(g.Spec().Disks[0], false)
			mustRun(t, "cp", "--sparse=always", from.RAMPath(), g.request.Layout.RAMPath())
			mustRun(t, "cp", g.image.Path, to.Path)

			g.image = to
			g.start(realPlatform(t))
			must(t, g.LoadDeviceState(t.Context(), state, g.request.Layout.RAMPath()))
			must(t, g.ResumeCPUs(t.Context()))
		},
	} {
		t.Run(name, func(t *testing.T) {
			g := newSATAGuest(t, specs.FormatQcow2)
			g.start(realPlatform(t))
			g.commit()

			prepare(t, g)
			g.commitAt(50)
			g.killAndCheck()
		})
	}
}

func TestStreamedOverlayKeepsUnflushedWrites(t *testing.T) {
	t.Parallel()
	g := newSATAGuest(t, specs.FormatQcow2)
	base := filepath.Join(shortDir(t), "base")
	runImageTool(t, "truncate", "-s", fmt.Sprint(testDiskSize), base)
	runImageTool(t, "qemu-io", "-f", "raw", "-c", "write -P 7 40M 4M", base)
	runImageTool(t, "qemu-img", "rebase", "-u", "-F", "raw", "-b", base, g.image.Path)
	g.offsets = []int{43}
	g.start(realPlatform(t))

	must(t, g.StreamFromBacking(t.Context(), 0, streamEverything(t, func(int64, int64) { g.commitAt(1) })))
	must(t, os.Remove(base))
	g.commitAt(50)
	g.killAndCheck()
}

// dyingMonitor fails every command after a number of them, as if the agent had died.
type dyingMonitor struct {
	qmp.Executor
	left int
}

func (m *dyingMonitor) Execute(ctx context.Context, command string, args, reply any) error {
	if m.left == 0 {
		return qmp.ErrClosed
	}
	m.left--
	return m.Executor.Execute(ctx, command, args, reply)
}

// The agent dies after each command of an insertion and of a removal. The next one inserts the filter.
func TestFlushFilterInterruptedAnywhere(t *testing.T) {
	t.Parallel()
	g := newSATAGuest(t, specs.FormatQcow2)
	g.start(realPlatform(t))
	g.mirror()
	d := g.blockDevice(0)

	for commands, isInterrupted := 0, true; isInterrupted; commands++ {
		dying := d
		dying.Monitor = &dyingMonitor{g.monitor, commands}
		err := dying.removeFlushFilter(t.Context(), g.graph())
		if err == nil {
			err = dying.insertFlushFilter(t.Context(), g.graph())
		}
		isInterrupted = errors.Is(err, qmp.ErrClosed)
		if !isInterrupted {
			must(t, err)
		}

		must(t, d.insertFlushFilter(t.Context(), g.graph()))
		g.commit()
		runImageTool(t, "qemu-io", "-r", "-U", "-c", fmt.Sprintf("read -P 7 %dM 4k", len(g.offsets)), g.image.Path)
	}
}

func TestQcow2OnRHELIsReported(t *testing.T) {
	t.Parallel()
	g := newSATAGuest(t, specs.FormatQcow2)
	g.start(rhelPlatform(t))
	g.mirror()
	if !g.LacksFlushFilter() {
		t.Error("the lack of the filter is not reported")
	}

	g.relocate(specs.FormatRaw)
	if !imageDescriptor(t, g.Machine, g.image.Path).IsWriteThrough() {
		t.Error("the converted image is not write-through")
	}
}

func TestRawDiskIsFlushedWithoutPtrace(t *testing.T) {
	t.Parallel()
	g, p := newSATAGuest(t, specs.FormatRaw), realPlatform(t)
	p.ReplaceFD = func(int, int, int) error { return syscall.EPERM }
	g.start(p)

	must(t, g.RetryWriteThrough(t.Context()))
	if !strings.Contains(g.graph()["sata0"].File, "replication") {
		t.Error("the disk has no flush filter")
	}
	g.commit()
	g.killAndCheck()
}

// A write must fail with the error of its flush, because ENOSPC and EIO have different consequences.
func TestWriteFailsWithItsFlush(t *testing.T) {
	t.Parallel()
	for _, want := range []syscall.Errno{syscall.ENOSPC, syscall.EIO} {
		b := newDiskFixture(t)
		d, sata, socket := BlockDevice{Monitor: b.qemu, SlotNumber: 1}, sataNode(1), filepath.Join(b.dir, "nbd")
		rule := qmpObject{"event": "none", "iotype": "flush", "errno": int(want)}
		drive := qmpObject{"driver": "blkdebug", "node-name": "top1", "image": qmpObject{"driver": "null-co"}, "inject-error": []any{rule}}
		must(t, d.execute(t.Context(), "blockdev-add", drive))
		must(t, d.execute(t.Context(), "blockdev-add", d.rawNode(sata, "top1")))
		graph, err := queryBlockNodes(t.Context(), b.qemu)
		must(t, err)
		must(t, d.addFlushFilter(t.Context(), graph))
		must(t, d.ensureNBDServer(t.Context(), socket))
		must(t, d.execute(t.Context(), "block-export-add", qmpObject{"type": "nbd", "id": "e", "node-name": sata, "writable": true}))

		write := exec.Command("qemu-io", "-f", "raw", "-t", "unsafe", "-c", "write 0 4k", "nbd+unix:///"+sata+"?socket="+socket)
		output, err := write.CombinedOutput()
		if !strings.Contains(strings.ToLower(string(output)), "write failed: "+want.Error()) {
			t.Errorf("got %s (%v), want %v", output, err, want)
		}
	}
}

// removeSATANode leaves the disk's nodes as release 0.5.0 starts them.
func (g *sataGuest) removeSATANode() {
	g.t.Helper()
	ctx, d := g.t.Context(), g.blockDevice(0)
	must(g.t, d.removeFlushFilter(ctx, g.graph()))
	must(g.t, d.execute(ctx, "qom-set", qmpObject{"path": "vd0", "property": "drive", "value": "top0"}))
	must(g.t, d.execute(ctx, "blockdev-del", qmpObject{"node-name": "sata0"}))
}

// The agent dies after each command of the insertion. The next one completes it.
func TestFlushFilterForGuestWithoutSATANode(t *testing.T) {
	t.Parallel()
	g := newSATAGuest(t, specs.FormatQcow2)
	g.start(realPlatform(t))
	_, replica := g.mirror()

	for commands, isInterrupted := 0, true; isInterrupted; commands++ {
		g.removeSATANode()
		dying := g.blockDevice(0)
		dying.Monitor = &dyingMonitor{g.monitor, commands}
		err := dying.insertFlushFilter(t.Context(), g.graph())
		isInterrupted = errors.Is(err, qmp.ErrClosed)
		if !isInterrupted {
			must(t, err)
		}

		must(t, g.makeWriteThrough(t.Context()))
		g.commit()
		read := fmt.Sprintf("read -P 7 %dM 4k", len(g.offsets))
		runImageTool(t, "qemu-io", "-r", "-U", "-c", read, g.image.Path)
		runImageTool(t, "qemu-io", "-r", "-U", "-f", "raw", "-c", read, replica)
	}

	if g.LacksFlushFilter() {
		t.Error("the filter is reported as missing")
	}
	g.killAndCheck()
}

// Moving the device onto the top node would bypass the job's filter.
func TestSATANodeWaitsForJobAboveTopNode(t *testing.T) {
	t.Parallel()
	g := newSATAGuest(t, specs.FormatQcow2)
	g.start(realPlatform(t))
	g.removeSATANode()
	ctx, d := t.Context(), g.blockDevice(0)
	must(t, d.execute(ctx, "blockdev-add", qmpObject{"driver": "null-co", "node-name": "copy", "size": testDiskSize}))
	must(t, d.execute(ctx, "blockdev-mirror", qmpObject{"job-id": "job", "device": "top0", "target": "copy", "sync": "none"}))

	if g.makeWriteThrough(ctx) == nil || g.graph()["sata0"].Name != "" {
		t.Error("the device was moved past the job")
	}
}
