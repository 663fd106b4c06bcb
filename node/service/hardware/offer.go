package hardware

import (
	"context"
	"strings"
	"time"

	"vmctl/node/events"
	"vmctl/node/task"
	"vmctl/vm"
	"vmctl/vm/localtime"
	"vmctl/vm/network"
	"vmctl/vm/specs"
)

// offerInterval is how often the host is examined. Its interfaces and programs can change at any time.
const offerInterval = 2 * time.Second

// WatchOffer tells the cluster what this host has for its guests, until ctx is done.
func (s *Service) WatchOffer(ctx context.Context) {
	var offer specs.Offer
	canFilter := false
	update := func() {
		links, err := network.Links()
		if err == nil { // otherwise the last description is the best
			offer.Links = links
		}
		offer.NoKVM = describeLack(s.prerequisites(specs.Spec{Accel: specs.AccelKVM}))
		offer.NoTPM = describeLack(s.prerequisites(specs.Spec{TPM: new(true)}))
		offer.NoNATFilter = describeLack(vm.CheckNATFilterSupport())
		offer.LibTPMS = vm.InstalledLibTPMS()
		offer.TimeZone = localtime.Offsets(localtime.Zone(), time.Now())
		if !canFilter { // the kernel does not take that back
			offer.NoNICFilter = describeLack(network.CheckNICFilterSupport())
			canFilter = offer.NoNICFilter == ""
		}
		s.Peers.SetOffer(offer)
	}

	update()
	task.Every(ctx, offerInterval, update)
}

// describeLack returns the text of an error for other nodes, where "this host" would mislead.
func describeLack(err error) string {
	if err == nil {
		return ""
	}
	return events.JoinLines(strings.TrimPrefix(err.Error(), vm.ErrMissingPrerequisite.Error()+": "))
}
