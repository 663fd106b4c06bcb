package seat

import (
	"fmt"
	"slices"

	"vmctl/ha"
)

// Survey is what the cluster knows about a guest. The caller collects it after the hosts in Off were powered off.
type Survey struct {
	Members []ha.NodeID          // without expelled hosts, which never return
	Newest  map[ha.NodeID]uint64 // Node.Newest of each member that has answered
	Off     []ha.NodeID          // members that the operator has confirmed to be powered off
	// Reserved is a linearizable read of Goal.Reserved, or nil if the registry is unavailable.
	Reserved *uint64
}

// Promote is a manual failover. It is not enough that the partner is off: while this host was cut off, the guest may
// have changed its pair and failed over there.
func (n *Node) Promote(now ha.Time, request ha.Promote, survey Survey) Output {
	id := Of(request.Guest)
	s, live := n.Current(id.UUID)
	if !live || s.ID != id {
		return refusal(s.Partner, request, "this host has no current replica of the guest")
	}
	if reason := survey.objection(n.setup.Self, id); reason != "" && n.mutant != mutantPromoteInPair {
		return refusal(s.Partner, request, reason)
	}
	return n.step(now, input{s.Partner, request})
}

func (s Survey) objection(self ha.NodeID, id ID) string {
	if !slices.Contains(s.Members, self) {
		return "this host is not a member of the cluster"
	}
	for _, member := range s.Members {
		switch newest, answered := s.Newest[member]; {
		case newest > id.Number:
			return fmt.Sprintf("%s knows that the guest has left this host's pair; promote it on the host of its current replica", member)
		case answered || member == self:
		case !slices.Contains(s.Off, member):
			return fmt.Sprintf("%s does not answer and may run the guest; power that host off, then confirm it", member)
		case s.Reserved == nil || *s.Reserved != id.Number:
			return fmt.Sprintf("the guest may have changed its pair, and %s would then run it again; start that host, or remove it with `vmctl cluster remove`, which may need a `vmctl cluster rebuild` first", member)
		}
	}
	return ""
}

func refusal(partner ha.NodeID, request ha.Promote, reason string) Output {
	if request.ID == 0 {
		return Output{}
	}
	return Output{Actions: []Action{{partner, ha.Reply{ID: request.ID, Code: ha.CodeUnsafe, Text: "not promoting: " + reason}}}}
}
