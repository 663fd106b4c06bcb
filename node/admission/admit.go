package admission

import (
	"fmt"
	"strings"

	"vmctl/node/model"
	"vmctl/node/replication/checkpoint"
	"vmctl/vm/specs"
)

// CheckWarnings holds the warnings of an admission check that passed.
type CheckWarnings struct {
	Warnings []string
	Forced   []string // the warnings that would have been errors without the user's --force
}

func (a *CheckWarnings) warn(text string) { a.Warnings = append(a.Warnings, text) }

func (a *CheckWarnings) force(text string) {
	a.warn(text)
	a.Forced = append(a.Forced, text)
}

// MaxGuests is how many guests a cluster may define. It is slightly below a witness's limit of
// 1,024 lease records per cluster, to leave room for guests that are being created or removed.
const MaxGuests = 1016

// CheckNewGuest rejects a new guest that could never run on this host, or that would exceed
// MaxGuests. The memory of other guests is ignored, because a stopped guest uses none.
func (p Cluster) CheckNewGuest(operation string, spec specs.Spec, ramDir string) error {
	if len(p.Guests) >= MaxGuests {
		return model.Errorf(model.Conflict, "%s %s: %d guests are defined, which is the limit", operation, spec.Name, len(p.Guests)).
			WithHint("Remove a guest first (see `vmctl vm ls`).")
	}
	need, has := spec.ResourceRequirements(), p.Host(p.Self).Capacity
	if has.Memory > 0 && need.Memory > has.Memory {
		return model.Errorf(model.Conflict, "%s %s: it needs %v of memory, but this host has only %v for guests",
			operation, spec.Name, roundToMiB(need.Memory), roundToMiB(has.Memory)).
			WithHint("Give the guest less memory.")
	}
	if has.TmpfsMemory > 0 && need.TmpfsMemory > has.TmpfsMemory {
		return model.Errorf(model.Conflict, "%s %s: it needs %v of memory, but the tmpfs %s has only %v",
			operation, spec.Name, roundToMiB(need.TmpfsMemory), ramDir, roundToMiB(has.TmpfsMemory)).
			WithHint("Enlarge the tmpfs (`mount -o remount,size=...`, and /etc/fstab), start the agent with another --ram-dir, or give the guest less memory.")
	}
	return nil
}

// CheckLocalMemory rejects a guest that does not fit on this host alongside the host's running
// guests and the replicas of other nodes' guests. With allowOvercommit, the guest is admitted with a
// warning.
func (p Cluster) CheckLocalMemory(operation string, spec specs.Spec, allowOvercommit bool) (result CheckWarnings, err error) {
	short := shortage(p.resourcesNeededIfPeerFails(p.Self, spec), p.Host(p.Self).Capacity)
	if short == "" {
		return result, nil
	}
	text := fmt.Sprintf("node %s would have to run %s", p.Self, short)
	if !allowOvercommit {
		return result, model.Errorf(model.Conflict, "%s %s: %s", operation, spec.Name, text).
			WithHint("Stop another guest, or give this one less memory. "+
				"`vmctl vm start %s --force` skips the check, but a guest is killed if the host runs out of memory.", spec.Name)
	}
	result.force(text)
	return result, nil
}

// CheckFailoverCapacity rejects a guest if adding it would leave a node unable to take over the
// protected guests of a failed one. operation, such as "start", begins the error message. With
// allowOvercommit, the guest is admitted with a single warning that covers all hosts.
func (p Cluster) CheckFailoverCapacity(operation string, spec specs.Spec, allowOvercommit bool) (result CheckWarnings, err error) {
	without := spec
	without.Name = ""
	var shortages []string
	for _, host := range p.Hosts {
		need, before := p.resourcesNeededIfPeerFails(host.Name, spec), p.resourcesNeededIfPeerFails(host.Name, without)
		if !host.CapacityKnown || need == before {
			continue
		}
		if shortage(need, host.Capacity) != "" && (need.Memory > before.Memory || need.TmpfsMemory > before.TmpfsMemory) {
			text := FailoverShortageText(host.Name, need, host.Capacity)
			if !allowOvercommit {
				return result, model.Errorf(model.Unsafe, "%s %s: %s", operation, spec.Name, text).
					WithHint("Stop guests, or give them less memory or less protection. " +
						"With --force the command works, but some guests may not start after a failure.")
			}
			shortages = append(shortages, text)
		}
	}
	if shortages != nil {
		result.force(strings.Join(shortages, "; "))
	}
	return result, nil
}

// CPUOvercommitWarnings warns if a new guest would overcommit a node's CPUs after another node
// fails. Overcommitted guests still work, so the warning is not repeated for a node that was
// already overcommitted.
func (p Cluster) CPUOvercommitWarnings(spec specs.Spec) (warnings []string) {
	without := spec
	without.Name = ""
	var small, shared []string
	for _, host := range p.Hosts {
		need, before := p.resourcesNeededIfPeerFails(host.Name, spec).CPUs, p.resourcesNeededIfPeerFails(host.Name, without).CPUs
		if !host.CapacityKnown || need == before {
			continue
		}
		if spec.CPUs > host.Capacity.CPUs {
			small = append(small, fmt.Sprintf("node %s has only %d", host.Name, host.Capacity.CPUs))
		} else if need > host.Capacity.CPUs && before <= host.Capacity.CPUs {
			shared = append(shared, CPUOvercommitText(host.Name, need, host.Capacity.CPUs))
		}
	}
	if small != nil {
		warnings = append(warnings, fmt.Sprintf("%s has %d CPUs, but %s", spec.Name, spec.CPUs, strings.Join(small, " and ")))
	}
	if shared != nil {
		warnings = append(warnings, "if another node fails, "+strings.Join(shared, ", or "))
	}
	return warnings
}

// CPUOvercommitText returns the warning text for a node that has fewer CPUs than its guests have
// vCPUs.
func CPUOvercommitText(node string, guestCPUs, hostCPUs int) string {
	return fmt.Sprintf("guests with %d CPUs must share the %d CPUs of %s", guestCPUs, hostCPUs, node)
}

func checkpointOverhead(s specs.Spec) specs.Size {
	return specs.Size(checkpoint.HostMemoryOverhead(int64(s.MemoryFileSize())))
}

// CheckpointMemoryWarning returns a warning if this host may run out of memory once the guest in
// spec is added, or "" otherwise. It compares hostMemory, less hostReserve, with the memory of the
// guests, of the replicas, and of the hashes and buffers that checkpoints need.
func (p Cluster) CheckpointMemoryWarning(spec specs.Spec, hostMemory, hostReserve specs.Size) string {
	if !spec.Protection.ResumesOnFailover() {
		return ""
	}
	need := p.resourcesNeededIfPeerFails(p.Self, spec).Memory + checkpointOverhead(spec)
	for _, g := range p.Guests {
		if g.Owner == p.Self && g.ShouldRun && g.Spec.UUID != spec.UUID && g.Spec.Protection.ResumesOnFailover() {
			need += checkpointOverhead(g.Spec)
		}
	}
	if need <= hostMemory-hostReserve {
		return ""
	}
	return fmt.Sprintf("guests, replicas and checkpoint buffers on node %s may need %v of its %v of memory. When memory is short, guests have no checkpoints",
		p.Self, roundToMiB(need), roundToMiB(hostMemory))
}
