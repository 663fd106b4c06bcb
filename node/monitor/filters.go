package monitor

import (
	"context"
	"sync"
	"time"

	"vmctl/node/events"
	"vmctl/node/guest"
	"vmctl/node/service"
	"vmctl/node/service/hardware"
	"vmctl/vm"
	"vmctl/vm/wait"
)

const (
	// alarmNotFiltered is active while the filter of a running guest's NIC cannot be installed.
	alarmNotFiltered = "not-filtered"
	// filterCheckPause limits the checks while the host's network keeps changing.
	filterCheckPause = 50 * time.Millisecond
)

// Reservations returns the addresses of the cluster's hosts, witness, services and guests.
func Reservations(base service.Base) (reserved vm.Reservations) {
	reserved = hardware.ClusterAddresses(base)
	for _, spec := range base.Guests.Specs() {
		reserved.AddGuest(spec)
	}
	return reserved
}

// watchFilters keeps the filters and the MTUs of running guests' NICs current, until ctx is done. It acts at once when the
// kernel reports a change, because a guest without its filter has no walls.
func (m *Monitor) watchFilters(ctx context.Context) {
	changed, err := m.platform.Network.WatchChanges(ctx)
	if err != nil {
		m.Log.Warn("the NICs' filters are checked only from time to time", "error", err)
	}

	for {
		m.checkFilters(ctx)
		earliest := time.Now().Add(filterCheckPause)
		select {
		case <-ctx.Done():
			return
		case <-time.After(bridgeCheckInterval):
		case <-changed:
			wait.Sleep(ctx, time.Until(earliest))
		}
	}
}

func (m *Monitor) checkFilters(ctx context.Context) {
	reserved := sync.OnceValue(m.platform.Reserved)
	for _, g := range m.Guests.List() {
		err := m.repairFilters(ctx, g, reserved)
		text := ""
		if err != nil {
			text = "the traffic of " + g.Name() + " may not be filtered: " + events.JoinLines(err.Error())
		}
		m.Alarms.RaiseOrClear(alarmNotFiltered, g.Name(), err != nil, text)
	}

	if err := m.platform.Network.RepairBridges(); err != nil {
		m.Log.Debug("cannot adapt the guests' taps to their bridges", "error", err)
	}
}

func (m *Monitor) repairFilters(ctx context.Context, g *guest.Guest, reserved func() vm.Reservations) error {
	machine := g.State().Machine()
	if machine == nil || len(machine.Spec().NICs) == 0 {
		return nil
	}

	if !machine.HasNICRulesOf(g.Spec()) { // unless a command is about to store its change, the stored spec holds
		g.TryStep(func() { _ = machine.ApplyNICRules(g.Spec()) }) // the repair reports an error
	}
	wereDamaged, err := machine.RepairNICFilters(ctx, reserved())
	if wereDamaged && err == nil {
		text := "another program had removed a traffic filter of " + g.Name() + ", which was restored"
		m.Journal.RecordThrottled(events.Warning, "filter-restored", g.Name(), text)
	}
	return err
}
