package checkpoint

import (
	"context"
	"errors"
	"log/slog"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"vmctl/node/replication/mirror"
	"vmctl/store/bubbletest"
	"vmctl/vm"
	"vmctl/vm/qmp/qmptest"
	"vmctl/vm/wait/waittest"
)

// unresponsiveMirror is the mirror of a QEMU that does not answer.
type unresponsiveMirror struct{ healthyMirror }

var errUnresponsive = errors.New("no answer")

func (unresponsiveMirror) Start(context.Context) error { return errUnresponsive }

// testAgent is one of several successive agents of the same QEMU.
type testAgent struct {
	*Protector
	stop func()
}

// newTestAgent starts an agent. If load is true, the agent loads the dirty map of its predecessor.
func newTestAgent(t *testing.T, config ProtectorConfig, file string, load bool) testAgent {
	t.Helper()
	nothing := func(context.Context) error { return nil }
	never := func(context.Context) error { return errors.New("nobody hears it") }
	owner, err := mirror.New(mirror.Options{
		Guest: "g", Epoch: 1, Disks: config.replicatorDisks(), MarkReplicaOutdated: never, MarkReplicaInSync: nothing, Outdated: !load,
		ResyncBitmapFile: mirror.ResyncBitmapFileOptions{Path: file, QEMUInstanceID: "qemu", ReuseExistingFile: load},
	}, slog.New(slog.DiscardHandler))
	check(t, err)
	listeners, err := owner.Listen()
	check(t, err)
	ctx, cancel := context.WithCancel(t.Context())
	result := make(chan error, 1)
	go func() { result <- owner.Serve(ctx, listeners) }()
	stop := func() { cancel(); result <- <-result }
	t.Cleanup(stop)
	config.Replica = &fakeReplicaState{}
	return testAgent{&Protector{config: config, replicator: owner, mirrorErr: make(chan error, 1)}, stop}
}

// startUnmirroredQEMU starts a QEMU with one disk and no mirror. file is the path for the
// replicator's dirty map.
func startUnmirroredQEMU(t *testing.T) (config ProtectorConfig, monitor qmptest.RealQEMU, file string) {
	t.Helper()
	dir := t.TempDir()
	image := filepath.Join(dir, "disk.raw")
	check(t, os.WriteFile(image, nil, 0o600))
	check(t, os.Truncate(image, sparseDiskSize))
	monitor = qmptest.StartRealQEMU(t, dir, image)
	return mirrorConfig(monitor, dir, sparseDiskSize), monitor, filepath.Join(dir, "map")
}

// TestAdoptMirror checks that successive agents can adopt the mirrors as long as no write has
// bypassed them.
func TestAdoptMirror(t *testing.T) {
	config, monitor, file := startUnmirroredQEMU(t)
	m := config.Mirror
	agent := newTestAgent(t, config, file, false)
	check(t, m.Start(t.Context()))
	if err := agent.AdoptDiskMirrors(t.Context()); err == nil {
		t.Error("the agent adopted mirrors that it had created itself")
	}
	monitor.RunQEMUIO(t, "write -P 7 0 1M")
	agent.stop()

	agent = newTestAgent(t, config, file, true)
	check(t, agent.AdoptDiskMirrors(t.Context())) // no write is in flight
	monitor.RunQEMUIO(t, "write -P 8 0 1M")
	if loaded, missing := agent.replicator.ResyncBitmapLoaded(); !loaded || len(missing) != 0 {
		t.Errorf("after a write: loaded %t, missing %v", loaded, missing)
	}
	check(t, agent.AdoptDiskMirrors(t.Context()))
	agent.stop()

	monitor.RunQEMUIO(t, "aio_write -q -P 9 0 1M")
	eventually(t, "a write waits", func() bool {
		waiting, err := m.DiskWaitingForTarget(t.Context(), []string{"disk"})
		check(t, err)
		return waiting == "disk"
	})
	if waiting, err := m.DiskWaitingForTarget(t.Context(), nil); waiting != "" || err != nil {
		t.Errorf("with a mirror that has connected: %q %v", waiting, err)
	}
	agent = newTestAgent(t, config, file, true) // QEMU reconnects within a second
	check(t, agent.AdoptDiskMirrors(t.Context()))
	eventually(t, "the write is through", func() bool {
		waiting, err := m.DiskWaitingForTarget(t.Context(), []string{"disk"})
		check(t, err)
		return waiting == ""
	})
	check(t, m.Check(t.Context()))

	// A failed mirror stays failed across changes of the run state.
	monitor.YankMirror(t)
	monitor.RunQEMUIO(t, "write -P 3 0 1M")
	for _, then := range []string{"cont", "stop", "cont"} {
		if err := m.Check(t.Context()); !errors.Is(err, vm.ErrMirrorJobFailed) {
			t.Errorf("before %s: %v", then, err)
		}
		check(t, monitor.Execute(t.Context(), then, nil, nil))
	}
	var jobs []struct {
		IOStatus string `json:"io-status"`
	}
	check(t, monitor.Execute(t.Context(), "query-block-jobs", nil, &jobs))
	if len(jobs) != 1 || jobs[0].IOStatus != "ok" {
		t.Errorf("test precondition failed: this QEMU does not clear a job's I/O error: %v", jobs)
	}
	if err := agent.AdoptDiskMirrors(t.Context()); !errors.Is(err, vm.ErrMirrorJobFailed) || !strings.Contains(err.Error(), "disk") {
		t.Errorf("kept: %v", err)
	}
	if err := agent.onDisksSynced(t.Context()); !errors.Is(err, vm.ErrMirrorJobFailed) || len(agent.mirrorErr) != 1 {
		t.Errorf("a replica that missed a write was accepted as in sync: %v", err)
	}
	agent.config.Mirror = unresponsiveMirror{}
	if err := agent.StartDiskMirrors(t.Context()); !errors.Is(err, errUnresponsive) {
		t.Errorf("started: %v", err)
	}
	if loaded, _ := agent.replicator.ResyncBitmapLoaded(); loaded {
		t.Error("the dirty map was not invalidated before the mirrors were stopped")
	}
	agent.config.Mirror = m
	check(t, agent.StartDiskMirrors(t.Context()))
	if loaded, _ := agent.replicator.ResyncBitmapLoaded(); loaded {
		t.Error("the old dirty map is still in use after the mirrors were recreated")
	}
	check(t, agent.onDisksSynced(t.Context()))
}

var eventually = waittest.Poller{Interval: 10 * time.Millisecond, Timeout: 20 * time.Second}.Until

// TestStopMirror stops the mirrors while a write waits for an unreachable peer. The write must
// complete immediately, and QEMU must then be able to grow the disk, which it refuses to do under a
// mirror.
func TestStopMirror(t *testing.T) {
	config, monitor, file := startUnmirroredQEMU(t)
	m := config.Mirror
	agent := newTestAgent(t, config, file, false)
	check(t, m.Start(t.Context()))
	agent.stop()
	agent = newTestAgent(t, config, file, true) // the replica is in sync and cannot be marked outdated
	monitor.RunQEMUIO(t, "aio_write -q -P 9 0 1M")
	eventually(t, "a write waits at the agent", func() bool { return agent.replicator.State().UnacknowledgedWrites > 0 })
	if err := monitor.ResizeDisk(t, 2*sparseDiskSize); err == nil {
		t.Error("test precondition failed: QEMU resized a mirrored disk")
	}
	began := time.Now()
	const timeout = 5 * time.Second
	stopCtx, cancel := context.WithTimeout(t.Context(), timeout)
	defer cancel()
	check(t, agent.StopDiskMirrors(stopCtx))
	if took := time.Since(began); took > timeout/2 {
		t.Errorf("stopping the mirror took %v", took)
	}
	check(t, monitor.ResizeDisk(t, 2*sparseDiskSize))
	if info, err := os.Stat(filepath.Join(filepath.Dir(file), "disk.raw")); err != nil || info.Size() != 2*sparseDiskSize {
		t.Errorf("the image has %d bytes, %v", info.Size(), err)
	}
	config.Disks[0].Size *= 2
	agent.stop()
	agent = newTestAgent(t, config, file, false)
	check(t, agent.StartDiskMirrors(t.Context()))
	monitor.RunQEMUIO(t, "write -P 7 64k 64k")
	check(t, m.Check(t.Context()))
}

// TestStopMirrorDuringWrites stops the mirrors while writes are in flight. QEMU tracks such writes
// in a bitmap and crashes if the job is force-cancelled under them. A large disk, and thus a large
// bitmap, triggers the crash immediately.
func TestStopMirrorDuringWrites(t *testing.T) {
	const size = 1 << 40
	start := func(t *testing.T) (testAgent, qmptest.RealQEMU) {
		dir := t.TempDir()
		image := filepath.Join(dir, "disk.raw")
		check(t, os.WriteFile(image, nil, 0o600))
		check(t, os.Truncate(image, size))
		monitor := qmptest.StartRealQEMU(t, dir, image)
		config, file := mirrorConfig(monitor, dir, size), filepath.Join(dir, "map")
		agent := newTestAgent(t, config, file, false)
		check(t, config.Mirror.Start(t.Context()))
		agent.stop()
		return newTestAgent(t, config, file, true), monitor // the replica is in sync
	}
	t.Run("good", func(t *testing.T) {
		agent, monitor := start(t)
		monitor.RunQEMUIO(t, "aio_write -q -P 9 0 1M")
		eventually(t, "a write waits at the agent", func() bool { return agent.replicator.State().UnacknowledgedWrites > 0 })
		ended := make(chan error, 1)
		go func() { ended <- agent.removeMirrors(t.Context()) }()
		time.Sleep(100 * time.Millisecond)
		agent.replicator.MarkReplicaOutdated() // lets the write complete
		check(t, agent.replicator.RequestFullResync())
		check(t, <-ended)
		monitor.RunQEMUIO(t, "write -P 3 0 1M")
	})
	t.Run("failed", func(t *testing.T) {
		agent, monitor := start(t)
		// Wait for the reconnect first. A connection that is being re-established cannot be cut,
		// because QEMU would complete it anyway.
		monitor.RunQEMUIO(t, "aio_write -q -P 9 0 1M")
		eventually(t, "a write waits at the agent", func() bool { return agent.replicator.State().UnacknowledgedWrites > 0 })
		monitor.YankMirror(t)
		monitor.RunQEMUIO(t, "write -P 3 0 1M")
		monitor.RunQEMUIO(t, "aio_write -q -P 9 0 64M")
		check(t, agent.removeMirrors(t.Context()))
		monitor.RunQEMUIO(t, "write -P 3 0 1M")
	})
}

// TestFlushDoesNotWaitForTheWriteBack has a drive that hangs. The guest's flush must reach QEMU's own sync.
func TestFlushDoesNotWaitForTheWriteBack(t *testing.T) {
	bubbletest.Test(t, func(t *testing.T) {
		recovered, attempts := make(chan struct{}), 0
		p := &Protector{config: ProtectorConfig{DiskFiles: func() []string { attempts++; <-recovered; return nil }}}
		p.startWriteBack()
		p.startWriteBack()
		close(recovered)
		if p.serving.Wait(); attempts != 1 {
			t.Errorf("%d goroutines waited for the drive", attempts)
		}
	})
}
