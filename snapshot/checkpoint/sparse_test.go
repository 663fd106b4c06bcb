package checkpoint

import (
	"context"
	"path/filepath"
	"testing"

	"vmctl/vm"
)

const sparseDisk = 64 << 20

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
func mirrored(monitor monitor, dir string, size int64) ProtectorConfig {
	m := &vm.Mirror{Numbers: []int{0}, Monitor: monitor, Disks: []string{"disk"}, Target: filepath.Join(dir, "repl"), Export: filepath.Join(dir, "exp")}
	return ProtectorConfig{
		Disks: []Disk{{Name: "disk", Size: size}}, Mirror: m, Target: m.Target, Export: m.Export,
		Machine: stillGuest{monitor: monitor}, Counter: filepath.Join(dir, "counter"),
	}
}

// pausedMachine is the Machine of a QEMU that never runs its guest.
type stillGuest struct {
	Machine
	monitor monitor
}

func (g stillGuest) Doing(context.Context) (string, error) { return "paused", nil }
func (g stillGuest) StandStill(ctx context.Context) error {
	return g.monitor.Execute(ctx, "stop", nil, nil)
}
func (g stillGuest) Exclusive(ctx context.Context, f func(context.Context) error) error {
	return f(ctx)
}
