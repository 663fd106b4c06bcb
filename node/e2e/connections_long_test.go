//go:build long

package e2e

import (
	"errors"
	"sync"
	"syscall"
	"testing"
	"time"
)

// TestConnectionsAfterAPowerCut cuts the owner's power while clients send requests continuously.
// Unless the last checkpoint was taken just before the cut, the clients have seen output that the
// resumed guest has forgotten. Their connections must then be reset rather than hang. Idle
// connections must survive.
func TestConnectionsAfterAPowerCut(t *testing.T) {
	b := sharedTestbed(t, resumeLab)
	var idle, busy []*client
	for range 4 {
		idle, busy = append(idle, b.dialGuest()), append(busy, b.dialGuest())
	}
	time.Sleep(2 * time.Second)
	b.waitSynced(b.A) // the checkpoint now includes the connections
	var clients sync.WaitGroup
	answered, resetAt := make([]time.Time, len(busy)), make([]time.Time, len(busy))
	for i, c := range busy {
		clients.Go(func() {
			var err error
			for ; err == nil; err = c.roundTrip() {
				answered[i] = time.Now()
			}
			if errors.Is(err, syscall.ECONNRESET) || errors.Is(err, syscall.EPIPE) {
				resetAt[i] = time.Now()
			}
		})
	}
	time.Sleep(time.Second)
	cut := b.powerCut(b.A)
	runPeriod := b.expectResumed(b.B, cut)
	const timeout = 2 * time.Second
	time.Sleep(time.Until(runPeriod.FirstSeen.Add(timeout)))
	last := time.Now()
	for _, c := range busy {
		_ = c.conn.SetDeadline(last)
	}
	clients.Wait()
	resets := 0
	for i := range busy {
		switch {
		case !resetAt[i].IsZero():
			resets++
			t.Logf("reset %.2f s after the power cut; the guest was seen again after %.2f s", resetAt[i].Sub(cut).Seconds(), runPeriod.FirstSeen.Sub(cut).Seconds())
		case last.Sub(answered[i]) > timeout/2:
			t.Errorf("a client has had no response or reset for %v", last.Sub(answered[i]))
		}
	}
	if resets > 0 {
		b.waitForEvent(b.B, "connections-ended")
	}
	for _, c := range idle {
		_ = c.conn.SetDeadline(time.Now().Add(5 * time.Second))
		if err := c.roundTrip(); err != nil {
			t.Errorf("an idle connection was lost: %v", err)
		}
	}
}

// TestConnectionsAfterSwitchover checks that a busy TCP connection survives a switchover, which
// loses no guest state.
func TestConnectionsAfterSwitchover(t *testing.T) {
	b := sharedTestbed(t, resumeLab)
	busy := b.dialGuest()
	b.waitSynced(b.A)
	clientErr := make(chan error, 1)
	go func() {
		for {
			if err := busy.roundTrip(); err != nil {
				clientErr <- err
				return
			}
		}
	}()
	moved := time.Now()
	_, err := b.A.RunVmctl(t.Context(), "node", "maintenance", "on")
	b.must(err)
	b.expectResumed(b.B, moved)
	select {
	case err := <-clientErr:
		t.Errorf("the switchover broke the connection: %v", err)
	case <-time.After(3 * time.Second):
	}
	b.must(busy.conn.SetDeadline(time.Now()))
	<-clientErr
	_, err = b.A.RunVmctl(t.Context(), "node", "maintenance", "off")
	b.must(err)
}
