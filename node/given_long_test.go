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

// TestGivenAwayInDoubt: an agent that could not know whether a handover was stored has let
// the guest go on. The next one tells the peer of it, which starts the guest at once: by
// then it has ended the guest here.
func TestGivenAwayInDoubt(t *testing.T) {
	t.Parallel()
	a, b := pair(t)
	v := a.make(t, "{name: web, memory: 64M, disks: [{name: root, size: 1M}], protection: {level: restart}}")
	if _, err := a.Act(t.Context(), "web", "start", 0); err != nil {
		t.Fatal(err)
	}
	eventually(t, "the replica to be complete", func() bool {
		now, err := b.VM(t.Context(), "web")
		return err == nil && now.Replica != nil && now.Replica.State == "synced"
	})
	a.stop()
	left := qemus(t, v.UUID, 0)
	if len(left) != 1 {
		t.Fatalf("processes %v run on without their agent", left)
	}
	// Its guard is slow to answer: nobody may rely on that it is found in time.
	if err := syscall.Kill(parent(t, left[0]), syscall.SIGSTOP); err != nil {
		t.Fatal(err)
	}
	a.store(t, func(tx *store.Tx) error {
		row, err := records.Leases.Get(tx, v.UUID)
		if err == nil {
			r := row.Value
			r.Epoch, r.Rev, r.Owner, r.Standby, r.Handed = r.Epoch+1, 0, "b", "a", true
			_, err = records.Leases.PutEpoch(tx, v.UUID, r, r.Epoch)
		}
		return err
	})
	served := make(chan []int)
	go func() { // the agent speaks to nobody before it serves its users
		for ; t.Context().Err() == nil; time.Sleep(time.Millisecond) {
			if conn, err := net.Dial("unix", a.config.Socket()); err == nil {
				conn.Close()
				break
			}
		}
		served <- qemus(t, v.UUID, 0)
	}()
	nodeRun(t, a.config)
	if now := <-served; slices.Contains(now, left[0]) {
		t.Errorf("the peer may run the guest, and this node still does: processes %v, it was %v", now, left)
	}
	eventually(t, "the peer to run the guest", func() bool {
		now, err := b.VM(t.Context(), "web")
		return err == nil && now.Owner == "b" && now.State == "running"
	})
	if _, err := b.Act(t.Context(), "web", "kill", 0); err != nil {
		t.Error(err)
	}
}

func parent(t *testing.T, pid int) (parent int) {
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
