package backup

import (
	"context"
	"errors"
	"fmt"
	"net/netip"
	"slices"
	"strings"
	"time"

	"vmctl/node/api"
	"vmctl/vm"
	"vmctl/vm/cloudinit"
)

// CloneGuest creates a guest from a temporary snapshot of another guest's disks.
func (s *SnapshotManager) CloneGuest(ctx context.Context, guestName string, options api.CloneOptions, progress func(api.SnapshotProgress)) (work api.SnapshotProgress, err error) {
	g, err := s.OwnedGuest(guestName)
	if err != nil {
		return work, err
	}
	if options.Memory {
		return work, api.Errorf(api.Usage, "clone %s: a clone with a new identity must boot", guestName).WithHint("`vmctl snapshot clone --memory` resumes a copy.")
	}
	if _, err := s.withCloneAddresses(g.Spec(), g.Spec(), options); err != nil {
		return work, err
	}
	if err := errors.Join(s.CheckNewGuestName(options.Name), s.capacity.CheckNodeAcceptsGuests("create", options.Name)); err != nil {
		return work, err
	}
	taken, err := s.TakeSnapshot(ctx, g.ID, api.SnapshotOptions{
		Name: "clone-" + time.Now().Format("20060102-150405.000"), Description: "being cloned to " + options.Name,
		NoMemory: true, Quiesce: hasGuestAgent(g), ExpiresSeconds: exportSnapshotTTL.Seconds(), Passing: true,
	}, progress)
	if err != nil {
		return work, err
	}
	work, err = s.CloneSnapshot(ctx, g.ID, taken.Result.ID, options, progress)
	if failed := s.RemoveSnapshot(context.WithoutCancel(ctx), g.ID, taken.Result.ID); failed != nil {
		work.Warnings = append(work.Warnings, fmt.Sprintf("the temporary snapshot %s stays until it expires: %v", taken.Snapshot, failed))
	}
	if source := g.Spec(); source.CloudInit == nil && len(options.IP) > 0 {
		work.Warnings = append(work.Warnings, fmt.Sprintf("%s has no cloud-init settings: --ip takes effect only if cloud-init is installed in it; otherwise %s keeps its address, host name and SSH host keys", source.Name, options.Name))
	} else if source.CloudInit == nil && len(source.NICs) > 0 {
		work.Warnings = append(work.Warnings, fmt.Sprintf("%s has no cloud-init, so the host name, SSH host keys and any static address inside %s are those of %s", source.Name, options.Name, source.Name))
	} else if source.CloudInit != nil && strings.Contains(source.CloudInit.UserData, "bootcmd") {
		work.Warnings = append(work.Warnings, fmt.Sprintf("the bootcmd in the user data replaces vmctl's, so %s keeps the machine ID of %s; reset /etc/machine-id in it", options.Name, source.Name))
	}
	if c := g.Spec().CloudInit; c != nil && c.Gateway != "" {
		if cloned := c.ForCloneAt(options.IP, options.Gateway, options.DNS); cloned.Gateway == "" && len(cloned.StaticAddresses()) > 0 {
			work.Warnings = append(work.Warnings, fmt.Sprintf("%s has no gateway, because %s is outside its network; set one with `vmctl vm set %[1]s --gateway`", options.Name, c.Gateway))
		}
	}
	return work, err
}

// withCloneAddresses gives a clone the requested addresses. It inherits the original's DNS servers, and the
// gateways that it can reach.
func (s *SnapshotManager) withCloneAddresses(clone, original vm.Spec, options api.CloneOptions) (vm.Spec, error) {
	if len(options.IP)+len(options.DNS) == 0 && options.Gateway == "" {
		return clone, nil
	}
	clone.CloudInit = original.CloudInit.ForCloneAt(options.IP, options.Gateway, options.DNS)
	if problems := clone.CloudInit.Check(len(clone.NICs)); len(problems) > 0 {
		return clone, &vm.SpecError{Name: options.Name, Problems: problems}
	}
	for _, g := range s.Guests.List() {
		for _, address := range clone.CloudInit.StaticAddresses() {
			if other := g.Spec(); slices.Contains(other.CloudInit.StaticAddresses(), address) && !other.Template && !options.Force {
				return clone, api.Errorf(api.Conflict, "clone %s: guest %s has the address %s", original.Name, other.Name, address).WithHint("Give another --ip, or use --force.")
			}
		}
	}
	return clone, nil
}

// withCloneFilters makes the source address filters follow a clone's addresses. The original's addresses would cut
// the clone off. A network in the filter of a NIC without a static address stays, because it can cover a DHCP range.
func withCloneFilters(clone vm.Spec, ip []string) (_ vm.Spec, warnings []string) {
	clone.NICs = slices.Clone(clone.NICs)
	for i, nic := range clone.NICs {
		if len(nic.IP) == 0 {
			continue
		}
		var allowed, dropped []string
		if i < len(ip) {
			allowed = (&cloudinit.CloudInit{IP: ip[i : i+1]}).StaticAddresses()
		}
		if clone.NICs[i].IP = allowed; len(allowed) > 0 {
			continue
		}
		for _, entry := range nic.IP {
			if network, err := netip.ParsePrefix(entry); err == nil && !network.IsSingleIP() {
				allowed = append(allowed, entry)
			} else {
				dropped = append(dropped, entry)
			}
		}
		if clone.NICs[i].IP = allowed; len(dropped) > 0 {
			warnings = append(warnings, fmt.Sprintf("nic %d of %s does not inherit the address filter ip=%s; set its own with `vmctl vm set --nic`", i, clone.Name, strings.Join(dropped, ",")))
		}
	}
	return clone, warnings
}
