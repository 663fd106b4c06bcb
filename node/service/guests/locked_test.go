package guests_test

import (
	"bytes"
	"testing"

	"vmctl/node/api"
	"vmctl/node/records"
	"vmctl/node/service/agenttest"
	"vmctl/vm/specs"
)

func TestLockedGuestIsNotRemoved(t *testing.T) {
	agenttest.WithNode(t, func(t *testing.T, n *agenttest.Agent) {
		g := n.Guests.Get(n.MustRun(agenttest.Spec("web", specs.ProtectNone)))
		hash := records.HardwareHash(g.Spec())
		n.Must(n.Set("web", "locked: true", false))
		if !bytes.Equal(hash, records.HardwareHash(g.Spec())) {
			t.Error("the lock invalidates the checkpoints")
		}

		for _, force := range []bool{false, true} {
			n.WantRefusal(n.Remover.Remove(t.Context(), "web", force), api.Conflict, "it is locked")
		}
		if v := n.Show("web"); !v.Locked || v.State != "running" {
			t.Errorf("after the refusals: %+v", v)
		}

		n.Must(n.Set("web", "locked: false", false))
		n.Must(n.Remover.Remove(t.Context(), "web", true))
	})
}

func TestFailedCreationIsUndoneDespiteItsLock(t *testing.T) {
	agenttest.WithNode(t, func(t *testing.T, n *agenttest.Agent) {
		spec := agenttest.Spec("web", specs.ProtectNone)
		spec.Locked = true
		n.Must(n.Remover.UndoCreation(t.Context(), n.MustCreate(spec)))
	})
}

func TestRefusedRemovalLeavesTheLastReplica(t *testing.T) {
	agenttest.WithPair(t, func(t *testing.T, n *agenttest.Agent) {
		spec := agenttest.Spec("web", specs.ProtectRestart)
		spec.Locked = true
		g := n.Guests.Get(n.AddPeerGuest(spec))
		n.LosePeer()
		n.ForgetReplica(g.ID)

		record := g.State().Record()
		record.Version++
		record.Placement = &records.Placement{Owner: "b", Partner: "c"}
		g.MergeRecord(record)
		n.Must(n.Peers.Members.AdoptRoster(&records.Roster{
			Generation: 1, Version: 1, Shrunk: true, Members: []records.RosterMember{{Name: "a"}, {Name: "c"}}, Expelled: []string{"b"},
		}))

		n.WantRefusal(n.Remover.Remove(t.Context(), "web", true), api.Conflict, "it is locked, and its replica is on node c")
		if g.IsOwner() {
			t.Error("a node without the disks has taken the guest")
		}
	})
}
