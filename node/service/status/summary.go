package status

import (
	"cmp"
	"fmt"
	"slices"

	"vmctl/ha"
	"vmctl/node/admission"
	"vmctl/node/api"
	"vmctl/vm"
	"vmctl/vm/specs"
)

// protectionSummary reports whether all protected guests would survive the loss of their host, with
// a one-line explanation.
func protectionSummary(s api.Status) (bool, string) {
	wanted, covered, frozen := 0, 0, 0
	undersized := undersizedNode(s.Cluster)
	var missing, reason string
	var firstFrozen, needsPromotion api.VM // the first frozen guest, and the first that needs promotion
	for _, v := range s.VMs {
		streaming := v.Filling != nil && v.Filling.Protection != ""
		level := cmp.Or(v.Protection.Configured, v.Protection.Level)
		if level == specs.ProtectNone && !streaming || !v.Run {
			continue
		}
		wanted++
		if streaming {
			missing, reason = v.Name, fmt.Sprintf("will be protected when its disks are restored (%.0f %% done)", 100*v.Filling.Progress)
			continue
		}
		if v.State == api.StateFrozen {
			if frozen++; frozen == 1 {
				firstFrozen = v
			}
		}
		if v.Promote != nil && needsPromotion.Promote == nil {
			needsPromotion = v
		}
		now := v.Covered()
		if now == level && v.Replica != nil && v.Replica.NoThirdVote != "" && s.Cluster != nil && s.Cluster.Mode != string(ha.ModeNone) {
			if missing == "" {
				missing, reason = v.Name, "is replicated, but cannot fail over, because "+v.Replica.NoThirdVote
			}
			continue
		}
		if now == level {
			covered++
			continue
		}
		if missing == "" {
			missing, reason = v.Name, unprotectedReason(v, partnerDownReason(s.Cluster, v))
		}
		blocksOutput := v.Protection.Level == specs.ProtectFT && v.Protection.Degraded == specs.DegradedBlockOutput
		if blocksOutput && v.State == string(vm.StateRunning) && v.Replica != nil && v.Replica.State != "synced" {
			missing, reason = v.Name, fmt.Sprintf("%s. Its network output is blocked meanwhile; `vmctl vm set %s --degraded run` unblocks it",
				unprotectedReason(v, partnerDownReason(s.Cluster, v)), v.Name)
		}
	}
	switch {
	case needsPromotion.Promote != nil && needsPromotion.Owner != needsPromotion.Node && needsPromotion.Promote.CutOff != "":
		return false, fmt.Sprintf("%s. It cannot tell whether %s runs on %s", needsPromotion.Promote.CutOff, needsPromotion.Name, needsPromotion.Owner)
	case needsPromotion.Promote != nil && needsPromotion.Owner != needsPromotion.Node:
		return false, fmt.Sprintf("%s may be down, because its host %s is unreachable. It does not fail over automatically; you can start it on %s",
			needsPromotion.Name, needsPromotion.Owner, needsPromotion.Node)
	case frozen == 1:
		return false, fmt.Sprintf("%s is frozen, because %s", firstFrozen.Name, firstFrozen.Reason)
	case frozen > 1:
		return false, fmt.Sprintf("%d guests are frozen, such as %s, because %s", frozen, firstFrozen.Name, firstFrozen.Reason)
	case s.Cluster == nil || len(s.Cluster.Members) < 2:
		return false, "this node has no peer, so there is no failover when it dies"
	case wanted == 0:
		return false, "no running guest has protection"
	case covered < wanted:
		return false, fmt.Sprintf("%d of %d protected guests have their full protection; %s %s", covered, wanted, missing, reason)
	case shutDownPartner(s) != "":
		return false, replicatedText(covered) + ", but " + shutDownPartner(s) + " was shut down on purpose, and cannot take over"
	case undersized != nil:
		need := specs.ResourceRequirements{Memory: specs.Size(undersized.NeededBytes), TmpfsMemory: specs.Size(undersized.NeededFileBytes)}
		has := specs.ResourceRequirements{Memory: specs.Size(undersized.MemoryBytes), TmpfsMemory: specs.Size(undersized.FileBytes)}
		return false, admission.FailoverShortageText(undersized.Name, need, has) + ": some of these guests would not start"
	case s.Cluster.Mode == string(ha.ModeNone):
		return false, replicatedText(covered) + ", but without a witness, fencing or bias there is no automatic failover"
	case s.Cluster.Witness != nil && !s.Cluster.Witness.Reachable && !s.Cluster.Grown:
		return false, replicatedText(covered) + ", but there is no automatic failover while the witness cannot be reached"
	}
	return true, fmt.Sprintf("%d of %d protected guests will fail over if their host dies", covered, wanted) + ignoredFlushesText(s.VMs)
}

// ignoredFlushesText qualifies the summary if a replica is on a node whose release ignores flushes.
func ignoredFlushesText(guests []api.VM) string {
	for _, v := range guests {
		if v.Replica != nil && v.Replica.IgnoresFlushes {
			return fmt.Sprintf(". Until %s is upgraded, its replicas can lose the last second of writes if it loses power together with their owner",
				v.Replica.Node)
		}
	}
	return ""
}

// partnerDownReason returns why a guest's partner is unreachable, or "" if it is reachable.
func partnerDownReason(c *api.Cluster, v api.VM) string {
	for i := 0; c != nil && i < len(c.Members); i++ {
		switch m := c.Members[i]; {
		case m.Name == c.Self || m.Reachable:
		case c.Grown && (v.Replica == nil || v.Replica.Node != m.Name):
		case m.State == api.MemberDown:
			return m.Name + " was shut down"
		default:
			return m.Name + " does not answer"
		}
	}
	return ""
}

// unprotectedReason returns why a guest lacks its configured protection. partnerDown is the result of
// partnerDownReason.
func unprotectedReason(v api.VM, partnerDown string) string {
	switch {
	case v.State == api.StateUnknown && v.Owner != v.Node:
		if v.Owner == "" {
			return "cannot be judged, because it is not known which node owns it"
		}
		return fmt.Sprintf("cannot be judged, because its owner %s does not answer", v.Owner)
	case v.State == api.StateUnknown && v.Reason != "":
		return "cannot be judged: " + v.Reason
	case (v.State == string(vm.StateStopped) || v.State == string(vm.StateIOError)) && v.Reason != "":
		return "does not run: " + v.Reason
	case v.Covered() == specs.ProtectRestart && v.Replica.Bootable:
		return "would be booted, not resumed, until its memory is copied to " + v.Replica.Node
	case v.Covered() == specs.ProtectRestart:
		return "would be booted, not resumed: " + v.Replica.Trial.Why()
	case v.Replica != nil && v.Replica.Lacks != "":
		return "would not work on " + v.Replica.Node + ": " + v.Replica.Lacks
	case partnerDown != "":
		return "is not protected, because " + partnerDown
	case v.Replica != nil && v.Replica.Reason != "" && v.Replica.Node != "": // for example, the partner's disk is full
		return "is not protected, because its replica on " + v.Replica.Node + " is not complete: " + v.Replica.Reason
	case v.Replica != nil && v.Replica.Reason != "":
		return "is not protected, because its replica is not complete: " + v.Replica.Reason
	}
	return "is not protected, because its replica is not complete"
}

// shutDownPartner returns a node that was told to shut down while it is the failover target of a
// guest, or "".
func shutDownPartner(s api.Status) string {
	for _, m := range s.Cluster.Members {
		if m.State == api.MemberDown && slices.ContainsFunc(s.VMs, func(v api.VM) bool {
			return v.Run && v.Protection.Level != specs.ProtectNone && v.Owner != m.Name && (!s.Cluster.Grown || v.Replica != nil && v.Replica.Node == m.Name)
		}) {
			return m.Name
		}
	}
	return ""
}

func replicatedText(guests int) string {
	if guests == 1 {
		return "1 guest is replicated"
	}
	return fmt.Sprintf("%d guests are replicated", guests)
}

// undersizedNode returns a node that is known to be too small to run all protected guests alone, or
// nil.
func undersizedNode(c *api.Cluster) *api.Member {
	for i := 0; c != nil && i < len(c.Members); i++ {
		if fits := c.Members[i].Fits; fits != nil && !*fits {
			return &c.Members[i]
		}
	}
	return nil
}
