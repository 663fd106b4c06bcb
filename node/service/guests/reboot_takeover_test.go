package guests_test

import (
	"context"
	"strings"
	"testing"
	"time"

	"vmctl/node/cluster"
	"vmctl/node/operation"
	"vmctl/node/records"
	"vmctl/node/service/agenttest"
	"vmctl/node/task"
	"vmctl/vm/specs"
)

// The node has no replicas, so each attempt at a takeover shows as a refusal.
func TestPartnerAsksForAGuestThatWasRebooting(t *testing.T) {
	agenttest.WithPair(t, func(t *testing.T, n *agenttest.Agent) {
		for _, name := range []string{"rebooting", "stopped", "left", "cancelled", "rebooting-stale"} {
			n.Must(errorOf(n.Peer.Creator.Create(t.Context(), agenttest.Spec(name, specs.ProtectRestart), true)))
		}
		time.Sleep(time.Second)
		n.LosePeer()

		for _, g := range n.Guests.List() {
			id, name := g.ID, g.Name()
			n.ForgetReplica(id)
			record := records.Guest{Spec: g.Spec(), Epoch: 1, Version: g.State().Record().Version + 1, Run: name == "rebooting-stale"}
			if name != "stopped" {
				record.Operations = operation.List{{ID: name, Kind: operation.Reboot, Node: "b", Committed: name != "cancelled"}}
			}
			if name == "left" {
				record.Spec.Recovery.Action = specs.RecoverLeaveStopped
			}

			n.MergeFromPeer(cluster.SyncMessage{Guests: map[string]records.Guest{id: record}})
		}

		defer task.Start(t.Context(), func(ctx context.Context) { n.Power.Autostart(ctx, "boot") })()
		time.Sleep(8 * time.Second)

		attempts := n.Logged("start-failed")
		if len(attempts) != 2 || strings.Count(strings.Join(attempts, "\n"), "reboot of rebooting") != 2 {
			t.Errorf("got the attempts %q", attempts)
		}
	})
}
