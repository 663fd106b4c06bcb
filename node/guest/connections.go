package guest

import (
	"context"
	"fmt"
	"reflect"
	"time"

	"vmctl/node/events"
	"vmctl/node/state"
	"vmctl/node/task"
	"vmctl/vm"
	"vmctl/vm/network"
	"vmctl/vm/wait"
)

// newConnectionWatch returns a tracker for the TCP connections of a running guest.
func (sv *supervisor) newConnectionWatch(m *state.Machine, resumed bool) *network.ConnTracker {
	g := sv.guest
	spec := g.Spec()
	config := network.ConnTrackerConfig{Log: g.Log, VLANs: map[string]int{}}
	for i, n := range spec.NICs {
		config.VLANs[spec.TapName(i)] = n.VLAN
		config.Taps = append(config.Taps, spec.TapName(i))
	}
	if resumed {
		config.Resumed = &network.ResumedGuestConfig{
			Connections: m.ResumedConnections, OutputBuffered: m.OutputWasBuffered, Capture: m.ResumedCapture,
			WaitRunning:      func(ctx context.Context) error { return awaitRunning(ctx, m) },
			ConfirmOwnership: func(ctx context.Context) error { return sv.primary.Output.ConfirmOwnership(ctx, m) },
			OnReset: func(number int) {
				text := fmt.Sprintf("reset %d TCP connections of %s that could not continue from its last checkpoint", number, g.Name())
				sv.journal.Record(events.Info, "connections-ended", g.Name(), text)
			},
		}
	}
	return network.NewConnTracker(config)
}

// watchConnections tracks the TCP connections of a guest that may be resumed on the partner. It also
// resets the connections that broke when the guest was resumed here.
func (sv *supervisor) watchConnections(ctx context.Context, m *state.Machine) {
	g := sv.guest
	resumable := func(s *state.State) bool { return s.Record().Spec.Protection.ResumesOnFailover() }
	for nics := m.Spec().NICs; g.Await(ctx, resumable) == nil && ctx.Err() == nil; {
		stop := task.Start(ctx, m.Connections.Load().Run)
		_ = g.Await(ctx, func(s *state.State) bool { // wait for a NIC change; replication restarts once the new NICs are plugged in
			return s.Protector() != nil && !reflect.DeepEqual(nics, s.Record().Spec.NICs)
		})
		stop()
		nics = g.Spec().NICs
		m.Connections.Store(sv.newConnectionWatch(m, false))
	}
}

// awaitRunning polls QEMU until it reports that the guest is running.
func awaitRunning(ctx context.Context, m *state.Machine) error {
	for ctx.Err() == nil {
		queryCtx, cancel := context.WithTimeout(ctx, queryTimeout)
		runState, err := m.RunState(queryCtx)
		cancel()
		if err == nil && runState == vm.StateRunning {
			return nil
		}
		wait.Sleep(ctx, time.Second/5)
	}
	return ctx.Err()
}
