package hardware

import (
	"cmp"
	"fmt"

	"vmctl/node/events"
	"vmctl/vm/network"
	"vmctl/vm/specs"
)

// WithDurableIfPossible completes a spec with protection resume that release 0.5.0 has stored, or that `migrate --protect` has chosen.
// Such a guest must keep working, so one that cannot be durable gets a warning instead of a refusal.
func (s *Service) WithDurableIfPossible(spec specs.Spec) (_ specs.Spec, warnings []string) {
	if !spec.Protection.LacksDurableSetting() {
		return spec, nil
	}

	spec.Protection = spec.Protection.WithDurableDefault()
	why := cmp.Or(spec.WhyNotDurable(), s.WhyCannotDivert(spec))
	if why == "" {
		return spec, nil
	}

	spec.Protection.Durable = new(false)
	return spec, []string{fmt.Sprintf("%s has --durable=false, because %s. A failover can lose its latest commits; "+
		"`vmctl vm set %[1]s --protection restart` keeps them, and boots it instead", spec.Name, why)}
}

// WhyCannotDivert returns why this node or the guest's partner could not buffer the output of its NICs with vhost-net, or "".
func (s *Service) WhyCannotDivert(spec specs.Spec) string {
	if !spec.DivertsOutput() {
		return ""
	}

	node := s.Peers.PartnerOf(spec.UUID)
	why := s.Peers.Info(node).Offer.NoNICFilter
	err := network.CheckNICFilterSupport()
	if err != nil {
		node, why = s.Node, events.JoinLines(err.Error())
	}
	if why == "" {
		return ""
	}
	return fmt.Sprintf("node %s cannot buffer the output of a NIC with vhost-net (%s)", node, why)
}
