//go:build long

package node_test

import (
	"fmt"
	"net"
	"os"
	"slices"
	"strings"
	"syscall"
	"testing"
	"time"

	"vmctl/node/records"
	"vmctl/store"
)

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
