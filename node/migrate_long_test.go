//go:build long

package node_test

import (
	"fmt"
	"net"
	"os"
	"slices"
	"strings"
	"sync"
	"syscall"
	"testing"
	"time"

	"vmctl/node/api"
	"vmctl/node/records"
	"vmctl/store"
)

// mustAct performs an action on a guest and fails the test on error.
func (a *agent) mustAct(t *testing.T, name string, verb api.LifecycleOperation) {
	t.Helper()
	if _, err := a.Act(t.Context(), name, verb, 0); err != nil {
		t.Fatal(err)
	}
}

// TestBandwidthLimitAppliesToDisks checks that 4 MiB of disk data cannot be copied in 2 s at 1
// MiB/s.
func TestBandwidthLimitAppliesToDisks(t *testing.T) {
	t.Parallel()
	a, _ := startPair(t)
	image := newSparseImage(t, 4<<20)
	a.createStoppedGuest(t, "off", image, "")
	killQEMUOnCleanup(t, a.createStoppedGuest(t, "on", image, "").UUID)
	a.mustAct(t, "on", api.Start)
	for _, name := range []string{"off", "on"} {
		_, err := a.migrate(t.Context(), name, api.MigrationOptions{Mode: api.MovePostcopy, MaxBandwidth: 1 << 20, TimeoutSeconds: 2})
		wantError(t, name, err, api.Failed, "not copied within")
	}
	a.mustAct(t, "on", api.Kill)
}

// TestMigratePausedGuest checks that the result reports a paused guest, and that the downtime limit
// applies to a guest unpaused during the copy.
func TestMigratePausedGuest(t *testing.T) {
	t.Parallel()
	a, b := startPair(t)
	killQEMUOnCleanup(t, a.createStoppedGuest(t, "web", newSparseImage(t, 4<<20), ", protection: {level: restart, resync_rate: 1M}").UUID)
	a.mustAct(t, "web", api.Start)
	a.mustAct(t, "web", api.Pause)
	unpause := sync.OnceFunc(func() { a.mustAct(t, "web", api.Unpause) })
	_, err := a.Migrate(t.Context(), "web", api.MigrationOptions{MaxDowntimeSeconds: 1e-6}, func(m api.Migration) error {
		if m.Paused { // the disk copy takes at least 5 s
			unpause()
		}
		return nil
	})
	wantError(t, "a downtime that cannot be met", err, api.Failed, "so the downtime would be")
	a.mustAct(t, "web", api.Pause)
	if _, err := a.Change(t.Context(), "web", []byte("{protection: {resync_rate: 0}}")); err != nil {
		t.Fatal(err)
	}
	if m, err := a.migrate(t.Context(), "web", api.MigrationOptions{Mode: api.MovePostcopy}); err != nil || !m.Paused || m.DowntimeSeconds != 0 {
		t.Errorf("%+v, %v", m, err)
	}
	b.mustAct(t, "web", api.Kill)
}

// TestUncertainSwitchoverKillsLocalGuest covers an agent that let a guest keep running because it
// could not tell whether the guest's switchover had reached the database. If it had, the next agent
// must kill the local QEMU before it contacts the peer, because the peer then starts the guest
// immediately.
func TestUncertainSwitchoverKillsLocalGuest(t *testing.T) {
	t.Parallel()
	a, b := startPair(t)
	v := a.createGuest(t, "{name: web, memory: 64M, disks: [{name: root, size: 1M}], protection: {level: restart}}")
	if _, err := a.Act(t.Context(), "web", "start", 0); err != nil {
		t.Fatal(err)
	}
	eventually(t, "the replica to be complete", func() bool {
		now, err := b.VM(t.Context(), "web")
		return err == nil && now.Replica != nil && now.Replica.State == "synced"
	})
	a.stop()
	left := qemuPIDs(t, v.UUID, 0)
	if len(left) != 1 {
		t.Fatalf("QEMU processes after the agent stopped: %v, want one", left)
	}
	// Suspend the guard, the process that supervises QEMU, so that the agent cannot rely on a
	// timely response from it.
	if err := syscall.Kill(parentPID(t, left[0]), syscall.SIGSTOP); err != nil {
		t.Fatal(err)
	}
	a.updateStore(t, func(tx *store.Tx) error {
		row, err := records.Leases.Get(tx, v.UUID)
		if err == nil {
			r := row.Value
			r.Epoch, r.Rev, r.Owner, r.Standby, r.Handed = r.Epoch+1, 0, "b", "a", true
			_, err = records.Leases.PutWithEpoch(tx, v.UUID, r, r.Epoch)
		}
		return err
	})
	served := make(chan []int)
	go func() { // the agent contacts no peer before it opens its API socket
		for ; t.Context().Err() == nil; time.Sleep(time.Millisecond) {
			if conn, err := net.Dial("unix", a.config.APISocketPath()); err == nil {
				conn.Close()
				break
			}
		}
		served <- qemuPIDs(t, v.UUID, 0)
	}()
	runAgent(t, a.config)
	if now := <-served; slices.Contains(now, left[0]) {
		t.Errorf("the local QEMU still runs although the peer may own the guest: processes %v, previously %v", now, left)
	}
	eventually(t, "the peer to run the guest", func() bool {
		now, err := b.VM(t.Context(), "web")
		return err == nil && now.Owner == "b" && now.State == "running"
	})
	if _, err := b.Act(t.Context(), "web", "kill", 0); err != nil {
		t.Error(err)
	}
}

func parentPID(t *testing.T, pid int) (parent int) {
	t.Helper()
	status, err := os.ReadFile(fmt.Sprintf("/proc/%d/status", pid))
	if err != nil {
		t.Fatal(err)
	}
	_, after, _ := strings.Cut(string(status), "PPid:")
	if _, err := fmt.Sscan(after, &parent); err != nil || parent <= 1 {
		t.Fatalf("process %d has the parent %d, %v", pid, parent, err)
	}
	return parent
}
