package state_test

import (
	"errors"
	"log/slog"
	"os"
	"path/filepath"
	"testing"

	"vmctl/node/state"
	"vmctl/node/state/statetest"
	"vmctl/vm"
	"vmctl/vm/disk"
	"vmctl/vm/specs"
)

// ownGuard lets the test's open files count as QEMU's.
type ownGuard struct{ vm.Guard }

func (ownGuard) QEMUPID() int { return os.Getpid() }

func TestOnlyATruncationOfTheOpenImageIsDamage(t *testing.T) {
	must := func(err error) {
		t.Helper()
		if err != nil {
			t.Fatal(err)
		}
	}
	path := filepath.Join(t.TempDir(), "d.qcow2")
	g := statetest.NewGuest(t, "a")
	g.Layout.Runtime = t.TempDir()
	g.SetDisks(specs.Disk{Name: "d", Path: path, Format: specs.FormatQcow2})
	newMachine := func(isAdopted bool) *state.Machine {
		m := vm.NewMachine(vm.Platform{Log: slog.New(slog.DiscardHandler)}, g.Spec(), g.Layout, ownGuard{})
		return &state.Machine{Machine: m, StartedByPreviousAgent: isAdopted}
	}
	m := newMachine(false)
	expect := func(when string, want error) {
		t.Helper()
		if err := g.CheckOpenImages(t.Context(), m); !errors.Is(err, want) {
			t.Fatalf("%s, the check returns %v", when, err)
		}
	}
	openNew := func(size int64) *os.File {
		file, err := os.Create(path + ".new")
		must(err)
		t.Cleanup(func() { file.Close() })
		must(errors.Join(file.Truncate(size), os.Rename(file.Name(), path)))
		return file
	}

	must(os.WriteFile(path, nil, 0o600))
	expect("before QEMU has opened the file", nil)
	file := openNew(1 << 20)
	expect("at the start", nil)
	must(file.Truncate(2 << 20))
	expect("after a growth", nil)
	file = openNew(1 << 19)
	expect("after a move to a smaller file", nil)

	must(file.Truncate(1 << 18))
	expect("after a truncation", disk.ErrDamaged)
	must(file.Truncate(2 << 20))
	expect("after QEMU has extended the file again", disk.ErrDamaged)
	m = newMachine(true)
	expect("after a restart of the agent", disk.ErrDamaged)
	m = newMachine(false)
	expect("for the next QEMU", nil)
}
