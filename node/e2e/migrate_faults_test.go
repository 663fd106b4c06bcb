//go:build long

package e2e

import (
	"cmp"
	"context"
	"errors"
	"flag"
	"fmt"
	"math/rand/v2"
	"os"
	"path/filepath"
	"strings"
	"syscall"
	"testing"
	"time"

	"vmctl/migrate"
	"vmctl/node/api"
	"vmctl/node/e2e/lab"
	"vmctl/store/seedtest"
)

var moveFaults = flag.Int("migrate.faults", 4, "throw so many faults into moves, of all that there are in a random order")

var moveOnly = flag.String("migrate.only", "", "throw only the faults with these words in their names")

var moveSeed = flag.Uint64("migrate.seed", 0, "the order of an earlier run")

// migrationFault is a fault injected during a migration. repair, which may be nil, undoes it.
type moveFault struct {
	name  string
	throw func(b *bench, from, to *lab.Host) error
	mend  func(b *bench, from, to *lab.Host) error
}

func started(h *lab.Host) error {
	select {
	case <-h.Gone():
		return h.StartAgent(context.Background())
	default:
		return nil
	}
}

const cancelled = "its user cancels it"

var faultsOfMoves = []moveFault{
	{"the source's agent is killed", func(_ *bench, from, _ *lab.Host) error { _ = from.KillAgent(); return nil }, func(_ *bench, from, _ *lab.Host) error { return started(from) }},
	{"the destination's agent is killed", func(_ *bench, _, to *lab.Host) error { _ = to.KillAgent(); return nil }, func(_ *bench, _, to *lab.Host) error { return started(to) }},
	{"the source's QEMU is killed", func(b *bench, from, _ *lab.Host) error { return b.killProcess(from) }, nil},
	{"the destination's QEMU is killed", func(b *bench, _, to *lab.Host) error { return b.killProcess(to) }, nil},
	{"the source's guard is killed", func(b *bench, from, _ *lab.Host) error { return b.killGuard(from) }, nil},
	{"the destination's guard is killed", func(b *bench, _, to *lab.Host) error { return b.killGuard(to) }, nil},
	{"the source loses power", func(b *bench, from, _ *lab.Host) error { return from.PowerCut(context.Background()) }, func(_ *bench, from, _ *lab.Host) error { return from.PowerOn(context.Background()) }},
	{"the destination loses power", func(b *bench, _, to *lab.Host) error { return to.PowerCut(context.Background()) }, func(_ *bench, _, to *lab.Host) error { return to.PowerOn(context.Background()) }},
	{"the link is cut", func(_ *bench, _, to *lab.Host) error { return to.Unplug(context.Background()) }, func(_ *bench, _, to *lab.Host) error { return to.Plug(context.Background()) }},
	{"the witness is gone", func(b *bench, _, _ *lab.Host) error { return b.W.PowerCut(context.Background()) }, func(b *bench, _, _ *lab.Host) error { return b.W.PowerOn(context.Background()) }},
	{"the destination's disk is full", func(_ *bench, _, to *lab.Host) error { return to.FillDisk() }, func(_ *bench, _, to *lab.Host) error { return to.Free() }},
	{cancelled, func(*bench, *lab.Host, *lab.Host) error { return nil }, nil},
}

func (b *bench) killProcess(h *lab.Host) error {
	pid := h.Process(context.Background(), b.vm.UUID)
	if pid == 0 {
		return nil
	}
	if err := syscall.Kill(pid, syscall.SIGKILL); !errors.Is(err, syscall.ESRCH) {
		return err
	}
	return nil
}

// killGuard kills the guard, which is the parent of the guest's QEMU.
func (b *bench) killGuard(h *lab.Host) error {
	pid := h.Process(context.Background(), b.vm.UUID)
	status, err := os.ReadFile(fmt.Sprintf("/proc/%d/status", pid))
	if err != nil {
		return nil // no QEMU is running
	}
	_, after, _ := strings.Cut(string(status), "PPid:")
	guard := 0
	if _, err := fmt.Sscan(after, &guard); err != nil || guard <= 1 {
		return fmt.Errorf("process %d has the parent %d, %w", pid, guard, err)
	}
	return syscall.Kill(guard, syscall.SIGKILL)
}

// TestMigrateAmidFaults injects a fault at the start of a migration phase. Afterwards the guest
// must run intact on exactly one host, and nothing of it may remain on the other.
func TestMigrateAmidFaults(t *testing.T) {
	b := lastBench(t, &kind{flags: []string{"--protection", "none"}, prepare: func(l *lab.Lab) error {
		return errors.Join(l.A.SmallDisk(512<<20), l.B.SmallDisk(512<<20))
	}})
	phases := []migrate.Phase{migrate.Reservation, migrate.PreCopy, migrate.StopAndCopy, migrate.Commitment, migrate.Activation}
	type moment struct {
		fault moveFault
		phase migrate.Phase
		mode  string
	}
	var all []moment
	for _, mode := range []string{api.MovePrecopy, api.MoveStopped} {
		for _, phase := range phases {
			for _, fault := range faultsOfMoves {
				if strings.Contains(fault.name, *moveOnly) {
					all = append(all, moment{fault, phase, mode})
				}
			}
		}
	}
	seed := cmp.Or(*moveSeed, seedtest.Seed())
	t.Logf("seed %d", seed)
	rand.New(rand.NewPCG(seed, 0)).Shuffle(len(all), func(i, k int) { all[i], all[k] = all[k], all[i] })
	from, to := b.A, b.B
	for i, m := range all[:min(*moveFaults, len(all))] {
		began := time.Now()
		text := fmt.Sprintf("%d: %s in %s, mode %s", i+1, m.fault.name, m.phase, m.mode)
		thrown, mended := make(chan error, 1), make(chan error, 1)
		_, err := from.API().Migrate(t.Context(), lab.GuestName, api.MigrationOptions{Mode: m.mode, MaxDowntimeSeconds: 15}, func(now api.Migration) error {
			if now.Phase == string(m.phase) && len(thrown) == 0 {
				thrown <- m.fault.throw(b, from, to)
				go func() { // the migration may be waiting for the failed component
					time.Sleep(3 * time.Second)
					if m.fault.mend == nil {
						mended <- nil
						return
					}
					mended <- m.fault.mend(b, from, to)
				}()
				if m.fault.name == cancelled {
					return context.Canceled // closes the connection, as Ctrl-C does
				}
			}
			return nil
		})
		if len(thrown) == 0 {
			t.Errorf("%s: never came to it: %v", text, err)
		} else {
			b.must(<-thrown)
			b.must(<-mended)
		}
		var at *lab.Host
		b.must(lab.Eventually(t.Context(), time.Minute, func() (err error) { at, err = b.inOnePlace(from, to); return err }))
		proof, answered := b.WaitAnswer(t.Context(), time.Minute)
		b.must(answered)
		if proof.Broken {
			t.Fatalf("%s: the guest is broken: %+v", text, proof)
		}
		t.Logf("%s: on %s after %.1f s; the move says: %v", text, at.Name, time.Since(began).Seconds(), err)
		if at == to {
			from, to = to, from
		}
	}
}

// soleRunningHost returns which of two hosts runs an unprotected guest. It fails if the other host
// still has a QEMU or disks of the guest.
func (b *bench) inOnePlace(one, two *lab.Host) (*lab.Host, error) {
	v, err := one.Show(b.t.Context())
	if err != nil {
		return nil, err
	}
	at, other := one, two
	if v.Owner == two.Name {
		at, other = two, one
	}
	if v, err = at.Show(b.t.Context()); err != nil {
		return nil, err
	}
	if v.Owner != at.Name || v.State != "running" || v.Protection.Level != "none" {
		return nil, fmt.Errorf("on %s: owner %s, %s, protection %s: %s", at.Name, v.Owner, v.State, v.Protection.Level, v.Reason)
	}
	left, err := filepath.Glob(filepath.Join(other.StateDir(), "guests", b.vm.UUID, "disks", "*"))
	if err != nil {
		return nil, err
	}
	if pid := other.Process(b.t.Context(), b.vm.UUID); pid != 0 || len(left) > 0 {
		return nil, fmt.Errorf("%s has process %d and %v", other.Name, pid, left)
	}
	return at, nil
}
