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
	"vmctl/packaging/lab"
	"vmctl/store/seedtest"
)

var migrationFaultCount = flag.Int("migrate.faults", 4, "throw so many faults into moves, of all that there are in a random order")

var migrationFaultFilter = flag.String("migrate.only", "", "throw only the faults with these words in their names")

var migrationSeed = flag.Uint64("migrate.seed", 0, "the order of an earlier run")

// migrationFault is a fault injected during a migration. repair, which may be nil, undoes it.
type migrationFault struct {
	name   string
	inject func(b *testbed, from, to *lab.Host) error
	repair func(b *testbed, from, to *lab.Host) error
}

func ensureAgentRunning(h *lab.Host) error {
	select {
	case <-h.AgentExited():
		return h.StartAgent(context.Background())
	default:
		return nil
	}
}

const cancelled = "its user cancels it"

var migrationFaults = []migrationFault{
	{
		name:   "the source's agent is killed",
		inject: func(_ *testbed, from, _ *lab.Host) error { _ = from.KillAgent(); return nil },
		repair: func(_ *testbed, from, _ *lab.Host) error { return ensureAgentRunning(from) },
	},
	{
		name:   "the destination's agent is killed",
		inject: func(_ *testbed, _, to *lab.Host) error { _ = to.KillAgent(); return nil },
		repair: func(_ *testbed, _, to *lab.Host) error { return ensureAgentRunning(to) },
	},
	{"the source's QEMU is killed", func(b *testbed, from, _ *lab.Host) error { return b.killQEMU(from) }, nil},
	{"the destination's QEMU is killed", func(b *testbed, _, to *lab.Host) error { return b.killQEMU(to) }, nil},
	{"the source's guard is killed", func(b *testbed, from, _ *lab.Host) error { return b.killGuard(from) }, nil},
	{"the destination's guard is killed", func(b *testbed, _, to *lab.Host) error { return b.killGuard(to) }, nil},
	{
		name:   "the source loses power",
		inject: func(b *testbed, from, _ *lab.Host) error { return from.PowerCut(context.Background()) },
		repair: func(_ *testbed, from, _ *lab.Host) error { return from.PowerOn(context.Background()) },
	},
	{
		name:   "the destination loses power",
		inject: func(b *testbed, _, to *lab.Host) error { return to.PowerCut(context.Background()) },
		repair: func(_ *testbed, _, to *lab.Host) error { return to.PowerOn(context.Background()) },
	},
	{
		name:   "the link is cut",
		inject: func(_ *testbed, _, to *lab.Host) error { return to.UnplugNetwork(context.Background()) },
		repair: func(_ *testbed, _, to *lab.Host) error { return to.PlugNetwork(context.Background()) },
	},
	{
		name:   "the witness is gone",
		inject: func(b *testbed, _, _ *lab.Host) error { return b.Witness.PowerCut(context.Background()) },
		repair: func(b *testbed, _, _ *lab.Host) error { return b.Witness.PowerOn(context.Background()) },
	},
	{
		name:   "the destination's disk is full",
		inject: func(_ *testbed, _, to *lab.Host) error { return to.FillStateDir() },
		repair: func(_ *testbed, _, to *lab.Host) error { return to.RemoveFillerFiles() },
	},
	{cancelled, func(*testbed, *lab.Host, *lab.Host) error { return nil }, nil},
}

func (b *testbed) killQEMU(h *lab.Host) error {
	pid := h.QEMUPID(context.Background(), b.vm.UUID)
	if pid == 0 {
		return nil
	}
	if err := syscall.Kill(pid, syscall.SIGKILL); !errors.Is(err, syscall.ESRCH) {
		return err
	}
	return nil
}

// killGuard kills the guard, which is the parent of the guest's QEMU.
func (b *testbed) killGuard(h *lab.Host) error {
	pid := h.QEMUPID(context.Background(), b.vm.UUID)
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
	b := disposableTestbed(t, &labKind{flags: []string{"--protection", "none"}, prepare: func(l *lab.Lab) error {
		return errors.Join(l.A.MountStateTmpfs(512<<20), l.B.MountStateTmpfs(512<<20))
	}})
	phases := []migrate.Phase{migrate.Reservation, migrate.PreCopy, migrate.StopAndCopy, migrate.Commitment, migrate.Activation}
	type faultCase struct {
		fault migrationFault
		phase migrate.Phase
		mode  string
	}
	var all []faultCase
	for _, mode := range []string{api.MovePrecopy, api.MoveStopped} {
		for _, phase := range phases {
			for _, fault := range migrationFaults {
				if strings.Contains(fault.name, *migrationFaultFilter) {
					all = append(all, faultCase{fault, phase, mode})
				}
			}
		}
	}
	seed := cmp.Or(*migrationSeed, seedtest.Seed())
	t.Logf("seed %d", seed)
	rand.New(rand.NewPCG(seed, 0)).Shuffle(len(all), func(i, k int) { all[i], all[k] = all[k], all[i] })
	from, to := b.A, b.B
	for i, m := range all[:min(*migrationFaultCount, len(all))] {
		began := time.Now()
		text := fmt.Sprintf("%d: %s in %s, mode %s", i+1, m.fault.name, m.phase, m.mode)
		injected, repaired := make(chan error, 1), make(chan error, 1)
		_, err := from.API().Migrate(t.Context(), lab.GuestName, api.MigrationOptions{Mode: m.mode, MaxDowntimeSeconds: 15}, func(now api.Migration) error {
			if now.Phase == string(m.phase) && len(injected) == 0 {
				injected <- m.fault.inject(b, from, to)
				go func() { // repair concurrently, since the migration may block until the repair
					time.Sleep(3 * time.Second)
					if m.fault.repair == nil {
						repaired <- nil
						return
					}
					repaired <- m.fault.repair(b, from, to)
				}()
				if m.fault.name == cancelled {
					return context.Canceled // closes the connection, as Ctrl-C does
				}
			}
			return nil
		})
		if len(injected) == 0 {
			t.Errorf("%s: the fault was never injected: %v", text, err)
		} else {
			b.must(<-injected)
			b.must(<-repaired)
		}
		var at *lab.Host
		b.must(lab.Eventually(t.Context(), time.Minute, func() (err error) { at, err = b.soleRunningHost(from, to); return err }))
		status, waitErr := b.WaitForGuestResponse(t.Context(), time.Minute)
		b.must(waitErr)
		if status.Broken {
			t.Fatalf("%s: the guest is corrupt: %+v", text, status)
		}
		t.Logf("%s: on %s after %.1f s; the migration returned %v", text, at.Name, time.Since(began).Seconds(), err)
		if at == to {
			from, to = to, from
		}
	}
}

// soleRunningHost returns which of two hosts runs an unprotected guest. It fails if the other host
// still has a QEMU or disks of the guest.
func (b *testbed) soleRunningHost(one, two *lab.Host) (*lab.Host, error) {
	v, err := one.GetTestGuest(b.t.Context())
	if err != nil {
		return nil, err
	}
	at, other := one, two
	if v.Owner == two.Name {
		at, other = two, one
	}
	if v, err = at.GetTestGuest(b.t.Context()); err != nil {
		return nil, err
	}
	if v.Owner != at.Name || v.State != "running" || v.Protection.Level != "none" {
		return nil, fmt.Errorf("on %s: owner %s, %s, protection %s: %s", at.Name, v.Owner, v.State, v.Protection.Level, v.Reason)
	}
	leftovers, err := filepath.Glob(filepath.Join(other.StateDir(), "guests", b.vm.UUID, "disks", "*"))
	if err != nil {
		return nil, err
	}
	if pid := other.QEMUPID(b.t.Context(), b.vm.UUID); pid != 0 || len(leftovers) > 0 {
		return nil, fmt.Errorf("%s has process %d and %v", other.Name, pid, leftovers)
	}
	return at, nil
}
