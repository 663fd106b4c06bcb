//go:build long

package e2e

import (
	"flag"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"vmctl/node/api"
	"vmctl/packaging/lab"
)

var migrationCount = flag.Int("migrate.moves", 4, "move a guest to and fro so many times while a client talks with it")

// TestMigrateUnnoticed repeatedly live-migrates a guest that dirties 10 MB of memory a second and
// writes to its disk, while a client sends requests over one connection. Every request must be
// answered, and nothing may remain on the source.
func TestMigrateUnnoticed(t *testing.T) {
	b := newTestbed(t, "--protection", "none", "--memory", "192M", "--append", lab.GuestKernelCmdline()+" guest.memory=16M guest.dirty=10M")
	busy := b.dialGuest()
	clientErr := make(chan error, 1)
	var slowest atomic.Int64
	go func() {
		for {
			asked := time.Now()
			if err := busy.roundTrip(); err != nil {
				clientErr <- err
				return
			}
			slowest.Store(max(slowest.Load(), int64(time.Since(asked))))
		}
	}()
	from, to := b.A, b.B
	var downtimes, latencies []time.Duration
	for range *migrationCount {
		slowest.Store(0)
		m, err := from.API().Migrate(t.Context(), lab.GuestName, api.MigrationOptions{MaxSlowdown: 0.5}, func(api.Migration) error { return nil })
		b.must(err)
		b.must(lab.Eventually(t.Context(), 20*time.Second, func() error { return b.checkMigrated(from, to, "none") }))
		b.must(lab.Eventually(t.Context(), 5*time.Second, func() error { return b.checkNoLeftovers(from) }))
		downtimes = append(downtimes, time.Duration(m.DowntimeSeconds*float64(time.Second)))
		latencies = append(latencies, time.Duration(slowest.Load()))
		from, to = to, from
	}
	select {
	case err := <-clientErr:
		t.Fatalf("the connection was lost: %v", err)
	default:
	}
	b.must(busy.conn.SetDeadline(time.Now()))
	<-clientErr
	slices.Sort(downtimes)
	slices.Sort(latencies)
	t.Logf("downtime %v, at most %v; the slowest response took %v, at most %v (medians of %d migrations)",
		downtimes[len(downtimes)/2], downtimes[len(downtimes)-1], latencies[len(latencies)/2], latencies[len(latencies)-1], len(downtimes))
	status, err := b.WaitForGuestResponse(t.Context(), 10*time.Second)
	b.must(err)
	if status.Token != b.initial.Token || status.Broken {
		t.Errorf("the guest was restarted or is corrupt: first %+v, now %+v", b.initial, status)
	}
	found, err := from.VerifyRunningGuestDisks(t.Context(), b.vm.UUID)
	b.must(err)
	t.Logf("the guest's disks: %s", found)
}

// checkNoLeftovers fails if a host that the guest has left still has its QEMU, taps or RAM files.
func (b *testbed) checkNoLeftovers(h *lab.Host) error {
	taps, err := h.TapDevices(b.t.Context())
	if err != nil {
		return err
	}
	memory, err := filepath.Glob(filepath.Join(h.GuestRAMDir(), "*"))
	if err != nil {
		return err
	}
	if pid := h.QEMUPID(b.t.Context(), b.vm.UUID); pid != 0 || len(taps) > 0 || len(memory) > 0 {
		return api.Errorf(api.Failed, "%s has process %d, taps %v, memory %v", h.Name, pid, taps, memory)
	}
	return nil
}

// TestMigrationFailures checks that a guest keeps running unchanged on the source after a migration
// times out, loses its destination or loses its agent.
func TestMigrationFailures(t *testing.T) {
	b := newTestbed(t, "--protection", "none")
	if out, err := b.A.RunVmctl(t.Context(), "migrate", lab.GuestName, "--timeout", "0.3s"); err == nil {
		t.Errorf("the migration completed within 0.3 s: %s", out)
	}
	b.must(lab.Eventually(t.Context(), 20*time.Second, func() error { return b.checkMigrated(b.B, b.A, "none") }))
	moved := make(chan error, 1)
	go func() {
		_, err := b.A.RunVmctl(t.Context(), "migrate", lab.GuestName, "--max-bandwidth", "2M")
		moved <- err
	}()
	time.Sleep(time.Second)
	b.must(b.B.PowerCut(t.Context()))
	if err := <-moved; err == nil {
		t.Error("the migration to a powered-off host succeeded")
	}
	b.must(b.B.PowerOn(t.Context()))
	b.must(lab.Eventually(t.Context(), 30*time.Second, func() error { return b.checkMigrated(b.B, b.A, "none") }))
	go func() {
		_, err := b.A.RunVmctl(t.Context(), "migrate", lab.GuestName, "--max-bandwidth", "2M")
		moved <- err
	}()
	time.Sleep(time.Second)
	b.killAgent(b.A)
	<-moved
	b.must(b.A.StartAgent(t.Context()))
	b.must(lab.Eventually(t.Context(), 30*time.Second, func() error { return b.checkMigrated(b.B, b.A, "none") }))
	if runPeriods := b.recorder.GuestRunPeriods(); len(runPeriods) != 1 || runPeriods[0].Node != b.A.Name {
		t.Errorf("the guest did not run continuously: %+v", runPeriods)
	}
	if _, err := os.Stat(filepath.Join(b.A.StateDir(), "guests", b.vm.UUID, "disks")); err != nil {
		t.Error(err)
	}
}

// TestMigratePaused checks migrations that pause the guest for the whole copy. A guest that the
// user pauses meanwhile must stay paused, and any other guest must resume.
func TestMigratePaused(t *testing.T) {
	b := newTestbed(t, "--protection", "none")
	from, to := b.A, b.B
	for _, want := range []string{"running", "paused"} {
		pause := sync.OnceFunc(func() {
			_, err := from.RunVmctl(t.Context(), "vm", "pause", lab.GuestName)
			b.must(err)
		})
		_, err := from.API().Migrate(t.Context(), lab.GuestName, api.MigrationOptions{Mode: api.MoveStopped, MaxBandwidth: 8 << 20}, func(m api.Migration) error {
			if m.Phase == "pre-copy" && m.MemoryProgress > 0 && want == "paused" { // the migration has paused the guest
				pause()
			}
			return nil
		})
		b.must(err)
		b.must(lab.Eventually(t.Context(), 20*time.Second, func() error {
			v, err := to.GetTestGuest(t.Context())
			if err == nil && (v.Owner != to.Name || v.State != want || v.Protection.Level != "none") {
				err = api.Errorf(api.Failed, "owner %s, %s, protection %s", v.Owner, v.State, v.Protection.Level)
			}
			return err
		}))
		from, to = to, from
	}
	m, err := from.API().Migrate(t.Context(), lab.GuestName, api.MigrationOptions{}, func(api.Migration) error { return nil })
	b.must(err)
	if !m.Paused || len(m.Warnings) > 0 {
		t.Errorf("the migration of a paused guest returned %+v", m)
	}
	from = to
	stopped, _, _ := b.recorder.LastGuestStatus()
	_, err = from.RunVmctl(t.Context(), "vm", "unpause", lab.GuestName)
	b.must(err)
	b.waitForProgress(stopped)
}

// TestMigrateRemoved checks that a guest removed during its migration disappears from both hosts.
func TestMigrateRemoved(t *testing.T) {
	b := newTestbed(t, "--protection", "none")
	moved := b.migrateUntil(b.A, lab.GuestName, "pre-copy", 0)
	_, err := b.A.RunVmctl(t.Context(), "vm", "rm", lab.GuestName, "--force")
	b.must(err)
	if err := <-moved; err == nil || !strings.Contains(err.Error(), "it was removed") {
		t.Errorf("the guest was removed during its migration, which returned %v", err)
	}
	for _, h := range []*lab.Host{b.A, b.B} {
		b.must(lab.Eventually(t.Context(), 20*time.Second, func() error {
			if _, err := h.API().VM(t.Context(), lab.GuestName); err == nil {
				return api.Errorf(api.Failed, "%s still knows the guest", h.Name)
			}
			if leftovers, _ := filepath.Glob(filepath.Join(h.StateDir(), "guests", b.vm.UUID, "*")); len(leftovers) > 0 {
				return api.Errorf(api.Failed, "%s has %v", h.Name, leftovers)
			}
			return b.checkNoLeftovers(h)
		}))
	}
}

// TestMigrateToBrokenQEMU migrates to a peer whose QEMU cannot load state. If the peer starts a
// standby QEMU, the failure shows before the switchover and the guest must stay on the source.
// Without a standby the guest reboots, and the command must report that as a failure.
func TestMigrateToBrokenQEMU(t *testing.T) {
	const broken = "case \"$*\" in *guest=shop,*-incoming*) echo no state today >&2; exit 1;; esac\nexec %s \"$@\"\n"
	b := disposableTestbed(t, &labKind{flags: []string{"--protection", "none"}, prepare: func(l *lab.Lab) error {
		return l.B.InstallScript("qemu-system-x86_64", fmt.Sprintf(broken, l.B.DefaultQEMUPath()))
	}})
	expectFailure := func(want string) {
		t.Helper()
		if output, err := b.A.RunVmctl(t.Context(), "migrate", lab.GuestName); err == nil || !strings.Contains(err.Error(), want) {
			t.Fatalf("wanted a failure with %q: %s, %v", want, output, err)
		}
	}
	expectFailure("it stays on node a: its QEMU on node b could not start")
	before, _, _ := b.recorder.LastGuestStatus()
	b.waitForProgress(before)
	b.cli(b.A, "vm set "+lab.GuestName+" --standby=false")
	expectFailure("has booted it from its disks")
}
