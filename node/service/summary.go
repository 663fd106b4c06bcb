package service

import (
	"fmt"
	"slices"

	"vmctl/ha"
	"vmctl/node/admission"
	"vmctl/node/api"
	"vmctl/vm"
)

// protectionSummary reports whether all protected guests would survive the loss of their host, with
// a one-line explanation.
func summary(s api.Status) (bool, string) {
	wanted, covered, frozen := 0, 0, 0
	tight := tightNode(s.Cluster)
	var missing, reason string
	var still, lost api.VM // the first frozen guest, and the first that needs promotion
	for _, v := range s.VMs {
		filling := v.Filling != nil && v.Filling.Protection != ""
		if v.Protection.Level == vm.ProtectNone && !filling || !v.Run {
			continue
		}
		wanted++
		if filling {
			missing, reason = v.Name, fmt.Sprintf("is protected when its disks are here, of which %.0f %% have come", 100*v.Filling.Progress)
			continue
		}
		if v.State == api.StateFrozen {
			if frozen++; frozen == 1 {
				still = v
			}
		}
		if v.Promote != nil && lost.Promote == nil {
			lost = v
		}
		now := v.Covered()
		if now == v.Protection.Level {
			covered++
			continue
		}
		if missing == "" {
			missing, reason = v.Name, lacks(v, away(s.Cluster))
		}
		if p := v.Protection; p.Level == vm.ProtectFT && p.Degraded == vm.DegradedHold && v.State == string(vm.StateRunning) && v.Replica != nil && v.Replica.State != "synced" {
			missing, reason = v.Name, fmt.Sprintf("%s. It answers nobody meanwhile; `vmctl vm set %s --degraded run` lets it", lacks(v, away(s.Cluster)), v.Name)
		}
	}
	switch {
	case lost.Promote != nil && lost.Owner != lost.Node && lost.Promote.CutOff != "":
		return false, fmt.Sprintf("%s. It cannot tell whether %s runs on %s", lost.Promote.CutOff, lost.Name, lost.Owner)
	case lost.Promote != nil && lost.Owner != lost.Node:
		return false, fmt.Sprintf("%s is down if its host %s is, which is silent. It is not taken over automatically; you can start it on %s", lost.Name, lost.Owner, lost.Node)
	case frozen == 1:
		return false, fmt.Sprintf("%s is frozen, because %s", still.Name, still.Reason)
	case frozen > 1:
		return false, fmt.Sprintf("%d guests are frozen, such as %s, because %s", frozen, still.Name, still.Reason)
	case s.Cluster == nil || len(s.Cluster.Members) < 2:
		return false, "this node has no peer, so there is no takeover when it dies"
	case wanted == 0:
		return false, "no running guest has protection"
	case covered < wanted:
		return false, fmt.Sprintf("%d of %d protected guests have their full protection; %s %s", covered, wanted, missing, reason)
	case leaving(s) != "":
		return false, replicated(covered) + ", but " + leaving(s) + " was shut down on purpose, and takes nothing over"
	case tight != nil:
		return false, admission.TightText(tight.Name, vm.Use{Memory: vm.Size(tight.NeededBytes), Files: vm.Size(tight.NeededFileBytes)}, vm.Use{Memory: vm.Size(tight.MemoryBytes), Files: vm.Size(tight.FileBytes)}) + ": some of these guests would not start"
	case s.Cluster.Mode == string(ha.ModeNone):
		return false, replicated(covered) + ", but without a witness, fencing or bias there is no automatic takeover"
	case s.Cluster.Witness != nil && !s.Cluster.Witness.Reachable:
		return false, replicated(covered) + ", but there is no automatic takeover while the witness cannot be reached"
	}
	return true, fmt.Sprintf("%d of %d protected guests will be taken over if their host dies", covered, wanted)
}

// peerDownReason returns why the peer is unreachable, or "" if it is reachable.
func away(c *api.Cluster) string {
	for i := 0; c != nil && i < len(c.Members); i++ {
		switch m := c.Members[i]; {
		case m.Name == c.Self || m.Reachable:
		case m.State == api.MemberDown:
			return m.Name + " was shut down"
		default:
			return m.Name + " does not answer"
		}
	}
	return ""
}

// unprotectedReason returns why a guest lacks its configured protection. peerDown is the result of
// peerDownReason.
func lacks(v api.VM, away string) string {
	switch {
	case v.State == api.StateUnknown && v.Owner != v.Node:
		if v.Owner == "" {
			return "cannot be judged, because it is not known which node owns it"
		}
		return fmt.Sprintf("cannot be judged, because its owner %s does not answer", v.Owner)
	case v.State == api.StateUnknown && v.Reason != "":
		return "cannot be judged: " + v.Reason
	case v.State == string(vm.StateStopped) && v.Reason != "":
		return "does not run: " + v.Reason
	case v.Covered() == vm.ProtectRestart:
		return "would be booted, not resumed: " + v.Replica.Trial.Why()
	case v.Replica != nil && v.Replica.Lacks != "":
		return "would not work on " + v.Replica.Node + ": " + v.Replica.Lacks
	case away != "":
		return "is not protected, because " + away
	case v.Replica != nil && v.Replica.Reason != "" && v.Replica.Node != "": // for example, its disk is full
		return "is not protected, because its replica on " + v.Replica.Node + " is not complete: " + v.Replica.Reason
	case v.Replica != nil && v.Replica.Reason != "":
		return "is not protected, because its replica is not complete: " + v.Replica.Reason
	}
	return "is not protected, because its replica is not complete"
}

// shutDownPeer returns a node that was told to shut down while it is the failover target of a
// guest, or "".
func leaving(s api.Status) string {
	for _, m := range s.Cluster.Members {
		if m.State == api.MemberDown && slices.ContainsFunc(s.VMs, func(v api.VM) bool {
			return v.Run && v.Protection.Level != vm.ProtectNone && v.Owner != m.Name
		}) {
			return m.Name
		}
	}
	return ""
}

func replicated(guests int) string {
	if guests == 1 {
		return "1 guest is replicated"
	}
	return fmt.Sprintf("%d guests are replicated", guests)
}

// undersizedNode returns a node that is known to be too small to run all protected guests alone, or
// nil.
func tightNode(c *api.Cluster) *api.Member {
	for i := 0; c != nil && i < len(c.Members); i++ {
		if fits := c.Members[i].Fits; fits != nil && !*fits {
			return &c.Members[i]
		}
	}
	return nil
}
