package hardware

import (
	"context"
	"time"

	"vmctl/node/api"
	"vmctl/vm"
	"vmctl/vm/network"
	"vmctl/vm/specs"
	"vmctl/vm/wait"
)

// CheckPartnerSupports fails if a protected guest uses a setting that its partner's release lacks.
func (s *Service) CheckPartnerSupports(verb string, spec specs.Spec) error {
	if spec.Protection.Level == specs.ProtectNone {
		return nil
	}

	err := s.Peers.Info(s.Peers.PartnerOf(spec.UUID)).CheckSupportsSpec(spec)
	if err != nil {
		return api.Errorf(api.Conflict, "%s %s: %v", verb, spec.Name, err).WithHint("Until then the guest can run without protection.")
	}
	return nil
}

// WithPartner adds the QEMU capabilities of the guest's partner, because its hardware must suit both
// hosts. A default CPU model suits all other hosts too.
func (s *Service) WithPartner(host vm.Host, uuid string) vm.Host {
	partner := s.Peers.PartnerOf(uuid)
	for _, node := range s.Peers.Names() {
		info, hasAnswered := s.Peers.KnownInfo(node)
		if !hasAnswered {
			info.QEMU = s.RememberedCapabilities(node)
		}
		if node == partner {
			host.HasPeer, host.PeerCapabilities = true, info.QEMU
		} else {
			host.OtherCapabilities = append(host.OtherCapabilities, info.QEMU)
		}
	}
	return host
}

// AwaitCPUFeatures waits briefly for a node that has just started to report its CPU features. A new
// guest's CPU model is chosen from the features of all hosts.
func (s *Service) AwaitCPUFeatures(ctx context.Context, node string) {
	for requested := false; s.Peers.IsReachable(node) && ctx.Err() == nil; requested = true {
		qemu := s.Peers.Info(node).QEMU
		if qemu.TCG.FeaturesKnown() || len(qemu.Machines) > 0 { // with machine types alone, the probe of the CPU has failed
			return
		}
		if requested {
			wait.Sleep(ctx, 100*time.Millisecond)
		}
		if s.Peers.SyncWith(ctx, node) != nil {
			return
		}
	}
}

// CheckCanDivert fails if a guest has buffered output and vhost-net, and this node
// could not buffer the guest's output.
func (s *Service) CheckCanDivert(verb string, spec specs.Spec) error {
	if !spec.DivertsOutput() {
		return nil
	}
	if err := network.CheckNICFilterSupport(); err != nil {
		return api.Errorf(api.Conflict, "%s %s: node %s cannot buffer the output of a NIC with vhost-net: %v", verb, spec.Name, s.Node, err).
			WithHint("See `vmctl doctor`, or set --vhost=false while the guest is stopped.")
	}
	return nil
}

// CheckVhostRestorable fails if a restore would give vhost-net back to a guest with protection ft, whose output
// could then not be buffered.
func (s *Service) CheckVhostRestorable(restored, current specs.Spec) error {
	if err := s.CheckCanDivert("restore", restored); err != nil && !current.DivertsOutput() {
		return api.AsError(err).WithHint("Nothing was changed. The snapshot was taken with vhost-net: set --protection resume --durable=false first, " +
			"or restore only the disks with --no-memory.")
	}
	return nil
}
