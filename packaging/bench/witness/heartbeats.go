package main

import (
	"context"
	"math/rand/v2"
	"time"

	"github.com/google/uuid"

	"vmctl/ha"
)

// sendHeartbeats simulates a node in steady state without running the lease state machine: it sends
// the same heartbeats at the same rate. A thousand pairs of real state machines would load this
// machine more than the witness does.
func (n *node) sendHeartbeats(ctx context.Context, to ha.NodeID, guests int, delay time.Duration) {
	hb := ha.Heartbeat{From: n.self, Boot: 1, Cluster: ha.ClusterConfig{
		Gen: 1, By: "a", Nodes: [2]ha.NodeID{n.self, n.peer.self}, Mode: ha.ModeWitness, Witness: to,
	}}
	for range guests {
		hb.Renewals = append(hb.Renewals, ha.GuestRecord{
			Guest: ha.GuestID(uuid.NewString()), Epoch: 1, Rev: 3, Owner: n.self, Standby: n.peer.self, Arbiter: to,
			Run: true, Level: ha.LevelResume,
		})
	}
	timing := ha.DefaultLeaseTiming()
	next := time.NewTimer(delay)
	defer next.Stop()
	for {
		select {
		case <-n.events: // discard replies and link changes
		case <-next.C:
			hb.Seq++
			n.send(ha.Send{To: to, Message: hb})
			next.Reset(timing.Lease/3 + rand.N(timing.Tick)) // a real node delays a due heartbeat until its next tick
		case <-ctx.Done():
			return
		}
	}
}
