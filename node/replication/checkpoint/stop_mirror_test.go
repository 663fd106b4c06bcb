package checkpoint

import (
	"context"
	"os"
	"path/filepath"
	"testing"
	"time"

	"vmctl/vm/qmp/qmptest"
)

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
