package mirror

import (
	"bytes"
	"context"
	"errors"
	"os"
	"path/filepath"
	"slices"
	"sync"
	"sync/atomic"
	"syscall"
	"testing"

	"vmctl/node/replication/undo"
	"vmctl/store/durable"
	"vmctl/vm"
	"vmctl/vm/nbd"
	"vmctl/vm/qmp"
)

// loggedGuest is a real QEMU whose disk is mirrored with a request log, to a replica on an observed drive.
type loggedGuest struct {
	*machine
	mirror    *vm.DiskMirror
	discarder *vm.ImageDiscarder
	owner     *Replicator
	drive     drive
	replica   string
	stop      func()
	dropsFUA  bool
	flushes   atomic.Int64 // calls of Options.BeforeFlush
}

// monitor replaces the machine's connection with one for package vm.
func (m *machine) monitor() qmp.Executor {
	m.conn.Close()
	client, err := qmp.Dial(m.t.Context(), filepath.Join(m.dir, "qmp"), discardLogger())
	must(m.t, err)
	m.t.Cleanup(func() { client.Close() })
	return client
}

func startLoggedGuest(t *testing.T, changes ...func(*loggedGuest)) *loggedGuest {
	g := &loggedGuest{machine: startQemu(t), replica: filepath.Join(t.TempDir(), names[0])}
	for _, change := range changes {
		change(g)
	}
	g.qmp("blockdev-add", `{"driver":"raw","node-name":"low0","file":"d0","discard":"unmap"}`)
	g.qmp("blockdev-reopen", `{"options":[{"driver":"raw","node-name":"top0","file":"low0","discard":"unmap"}]}`)
	monitor := g.monitor()
	g.mirror = &vm.DiskMirror{
		Monitor:         monitor,
		Disks:           names[:1],
		DiskSlotNumbers: []int{0},
		TargetSocket:    filepath.Join(g.dir, "target"),
		NBDSocket:       g.export(),
	}
	g.discarder = vm.NewImageDiscarder(g.pid, []vm.BlockDevice{{Monitor: monitor, Name: names[0]}})
	t.Cleanup(g.discarder.Close)
	g.serve()
	must(t, errors.Join(g.mirror.Start(t.Context()), g.discarder.Open(t.Context())))
	g.attach()
	return g
}

// serve starts an agent, which stop ends.
func (g *loggedGuest) serve() {
	nothing := func(context.Context) error { return nil }
	var err error
	g.owner, err = New(Options{
		Guest: "g", Outdated: true, MarkReplicaInSync: nothing, MarkReplicaOutdated: nothing, Discard: g.discarder.Discard,
		BeforeFlush: func() { g.flushes.Add(1) },
		Disks: []Disk{{
			Name: names[0], Size: qemuDisk, Socket: g.mirror.TargetSocket, RequestLog: vm.RequestLogExport(names[0]), DropsFUA: g.dropsFUA,
			OpenLiveDisk: func(ctx context.Context) (LiveDiskReader, error) { return nbd.Dial(ctx, g.export(), names[0]) },
		}},
	}, discardLogger())
	must(g.t, err)
	listeners, err := g.owner.Listen()
	must(g.t, err)
	ctx, cancel := context.WithCancel(context.Background())
	var serving sync.WaitGroup
	serving.Go(func() { _ = g.owner.Serve(ctx, listeners) })
	g.stop = func() { cancel(); serving.Wait() }
	g.t.Cleanup(g.stop)
}

func (g *loggedGuest) attach() {
	replica, err := undo.OpenWithFileSystem(durable.FileSystem{BeforeChange: g.drive.beforeChange}, g.replica, qemuDisk)
	must(g.t, err)
	receiver := NewReceiver(ReceiverOptions{Guest: "g", Disks: map[string]*undo.Disk{names[0]: replica}, FlushInterval: 1 << 60}, discardLogger())
	near, far := pipe()
	var ends sync.WaitGroup
	ends.Go(func() { _ = receiver.Serve(context.Background(), far) })
	ends.Go(func() {
		_ = g.owner.AttachStream(context.Background(), near, ReplicaInfo{})
	})
	g.t.Cleanup(func() { near.Close(); ends.Wait(); replica.Close() })
	eventually(g.t, "the resync", func() bool { return g.owner.State().Phase == InSync })
}

// request runs a qemu-io command on the guest's device, and returns what the replica's drive saw meanwhile.
func (g *loggedGuest) request(command string) []string {
	g.t.Helper()
	g.drive.set(func() { g.drive.log = nil })
	var output string
	line := `qemu-io -d /machine/peripheral/vd0/virtio-backend "` + command + `"`
	must(g.t, g.mirror.Monitor.Execute(g.t.Context(), "human-monitor-command", map[string]any{"command-line": line}, &output))
	g.drive.mu.Lock()
	defer g.drive.mu.Unlock()
	return slices.Compact(g.drive.log)
}

func allocated(t *testing.T, path string) int64 {
	var info syscall.Stat_t
	must(t, syscall.Stat(path, &info))
	return info.Blocks * 512
}

func (g *loggedGuest) expectEqualImages() (content []byte) {
	g.t.Helper()
	eventually(g.t, "the discarded chunks", func() bool { return g.owner.State().Dirty == 0 })
	ours, err := os.ReadFile(g.image)
	theirs, theirErr := os.ReadFile(g.replica)
	if must(g.t, errors.Join(err, theirErr)); !bytes.Equal(ours, theirs) {
		g.t.Error("the replica differs from the disk")
	}
	return ours
}

func TestGuestFlushReachesThePeersDrive(t *testing.T) {
	g := startLoggedGuest(t)
	for _, step := range []struct {
		command string
		want    []string
	}{
		{"write -P 1 0 4k", []string{"write"}},
		{"flush", []string{"sync"}},
		{"flush", nil},
		{"write -f -P 2 8k 4k", []string{"write", "sync"}}, // FUA
		{"write -z 0 4k", nil},
		{"flush", []string{"sync"}},
	} {
		if got := g.request(step.command); !slices.Equal(got, step.want) {
			t.Errorf("%s: the peer's drive saw %v, want %v", step.command, got, step.want)
		}
	}
	g.expectEqualImages()
}

func TestEachWriteIsAFlushIfQEMUDropsFUA(t *testing.T) {
	g := startLoggedGuest(t, func(g *loggedGuest) { g.dropsFUA = true })
	for _, command := range []string{"write -P 1 0 4k", "write -P 0 0 4k", "write -P 2 1M 1M"} {
		before := g.flushes.Load()
		seen := g.request(command)
		if len(seen) == 0 || seen[len(seen)-1] != "sync" {
			t.Errorf("%s: the peer's drive saw %v, want a sync last", command, seen)
		}
		if g.flushes.Load() == before {
			t.Errorf("%s: the write has not held the guest's output", command)
		}
	}
	g.expectEqualImages()
}

func TestGuestDiscardFreesSpaceOnBothHosts(t *testing.T) {
	g := startLoggedGuest(t)
	g.request("write -P 7 0 32M")
	g.request("discard 1048064 24118272") // one sector more than the range from 1 to 24 MiB, at each end
	content := g.expectEqualImages()
	for _, path := range []string{g.image, g.replica} {
		if used := allocated(t, path); used > 10<<20 {
			t.Errorf("%s uses %d bytes after the discard", path, used)
		}
	}
	if kept := bytes.Count(content, []byte{7}); kept != 9<<20 || g.owner.State().Phase != InSync {
		t.Errorf("%d bytes are left, and the state is %+v", kept, g.owner.State())
	}
}

// TestGuestDataIsNoLogEntry writes sectors that look like the entry of a discard.
func TestGuestDataIsNoLogEntry(t *testing.T) {
	g := startLoggedGuest(t)
	data := filepath.Join(g.dir, "entries")
	must(t, os.WriteFile(data, bytes.Repeat(logEntry(0, 2048, logDiscardFlag), 8), 0o600))
	g.request("write -s " + data + " 16M 4k")
	if content := g.expectEqualImages(); !bytes.HasPrefix(content, []byte("content before")) || content[16<<20+16] != logDiscardFlag {
		t.Error("the write was taken for a discard, or is missing")
	}
}

func TestDiscardLeavesAReplacedFileAlone(t *testing.T) {
	g := startLoggedGuest(t)
	g.discarder.Close()
	other := bytes.Repeat([]byte{5}, 1<<20)
	must(t, errors.Join(os.Remove(g.image), os.WriteFile(g.image, other, 0o600)))
	if err := g.discarder.Open(t.Context()); err == nil {
		t.Error("a file that QEMU does not use was opened")
	}
	g.request("discard 0 1M")
	if now, err := os.ReadFile(g.image); err != nil || !bytes.Equal(now, other) {
		t.Errorf("the other file was changed (%v)", err)
	}
}

// TestRequestLogOutlivesTheAgent restarts the agent, and then the mirrors, under an idle guest.
func TestRequestLogOutlivesTheAgent(t *testing.T) {
	g := startLoggedGuest(t)
	g.stop()
	g.serve()
	g.request("write -P 3 0 4k")
	g.request("flush")
	if g.owner.mustWriteThrough(0) {
		t.Error("QEMU has not reconnected its request log")
	}
	must(t, errors.Join(g.mirror.Start(t.Context()), g.mirror.Stop(t.Context())))
	var nodes []struct{ Drv string }
	must(t, g.mirror.Monitor.Execute(t.Context(), "query-named-block-nodes", map[string]any{"flat": true}, &nodes))
	if len(nodes) != 4 {
		t.Errorf("these nodes are left: %v", nodes)
	}
}
