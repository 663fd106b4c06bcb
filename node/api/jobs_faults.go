package api

import (
	"cmp"
	"maps"
	"slices"
	"strings"
)

// faultIn describes what makes a command fail although its call has returned this result, or returns "".
func faultIn(result any) string {
	switch result := result.(type) {
	case BackupProgress:
		if result.Trial != nil {
			return result.Trial.Failed
		}
		if result.Check != nil && (len(result.Check.Broken) > 0 || result.Check.Incomplete) {
			return "the target is damaged"
		}
	case DRProgress:
		for _, guest := range result.Started {
			if guest.Failed != "" {
				return guest.VM + ": " + guest.Failed
			}
		}
	case SelftestReport:
		for _, check := range result.Checks {
			if check.Grade == GradeFailed {
				return check.Subject + ": " + check.Found
			}
		}
	case MaintenanceResult:
		fault := describeLeftBehind("guests", result.Stay)
		if result.Replicas != nil {
			return cmp.Or(fault, describeLeftBehind("replicas", result.Replicas.Stay))
		}
		return fault
	case NodeShutdownResult:
		return describeLeftBehind("guests", result.Stay)
	case ClusterShutdownResult:
		return faultInShutdown(result)
	case SnapshotProgress:
		if len(result.Damaged) > 0 {
			return "damaged snapshots: " + strings.Join(slices.Sorted(maps.Keys(result.Damaged)), ", ")
		}
	case ReplicaVerification:
		if result.State == VerifyRepaired {
			return "the replica differed from the guest and was repaired"
		}
	case []NotifyTest:
		for _, test := range result {
			if !test.OK {
				return test.Target + ": " + test.Error
			}
		}
	}
	return ""
}

func describeLeftBehind(what string, guests []UnmigratedGuest) string {
	if len(guests) == 0 {
		return ""
	}

	var reasons []string
	for _, guest := range guests {
		reasons = append(reasons, guest.VM+" ("+guest.Reason+")")
	}
	return what + " stay on the node: " + strings.Join(reasons, ", ")
}

func faultInShutdown(result ClusterShutdownResult) string {
	for _, node := range result.Nodes {
		if node.Problem != "" {
			return "node " + node.Node + ": " + node.Problem
		}
		for _, guest := range node.Guests {
			if guest.Problem != "" {
				return guest.VM + ": " + guest.Problem
			}
		}
	}
	return ""
}
