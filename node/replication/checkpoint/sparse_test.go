package checkpoint

import (
	"context"
	"path/filepath"
	"testing"

	"vmctl/vm"
)

const sparseDiskSize = 64 << 20

func check(t *testing.T, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}

type monitor interface {
	Execute(ctx context.Context, command string, args, reply any) error
}

// mirrorConfig returns a ProtectorConfig for a QEMU's disk, with its sockets in dir.
func mirrorConfig(monitor monitor, dir string, size int64) ProtectorConfig {
	m := &vm.DiskMirror{
		DiskSlotNumbers: []int{0},
		Monitor:         monitor,
		Disks:           []string{"disk"},
		TargetSocket:    filepath.Join(dir, "repl"),
		NBDSocket:       filepath.Join(dir, "exp"),
	}
	return ProtectorConfig{
		Disks: []MirroredDisk{{Name: "disk", Size: size}}, Mirror: m, MirrorTargetSocket: m.TargetSocket, NBDSocket: m.NBDSocket,
		Machine: pausedMachine{monitor: monitor}, SequenceCounterPath: filepath.Join(dir, "counter"),
	}
}

// pausedMachine is the Machine of a QEMU that never runs its guest.
type pausedMachine struct {
	Machine
	monitor monitor
}

func (g pausedMachine) QueryStatus(context.Context) (string, error) { return "paused", nil }
func (g pausedMachine) StopCPUs(ctx context.Context) error {
	return g.monitor.Execute(ctx, "stop", nil, nil)
}
func (g pausedMachine) WithRunStateLock(ctx context.Context, f func(context.Context) error) error {
	return f(ctx)
}
