package guest

import (
	"context"
	"fmt"
	"maps"
	"slices"
	"strings"
	"time"

	"vmctl/node/events"
	"vmctl/node/state"
	"vmctl/vm"
	"vmctl/vm/wait"
)

const (
	// alarmDevice is raised while a guest runs without one of its host devices.
	alarmDevice = "device-missing"
	// deviceAlarmDelay keeps a replug, or a serial server that is freed after a migration, from raising it.
	deviceAlarmDelay   = 3 * time.Second
	devicePollInterval = 500 * time.Millisecond
)

// attachDevices keeps a running guest connected to its host devices, and follows replugs and changes of the
// mappings.
func (g *Guest) attachDevices(ctx context.Context, m *state.Machine) {
	if len(g.Spec().Devices) == 0 { // ports cannot be added to a running guest
		return
	}
	attacher := vm.NewDeviceAttacher(m.Machine)
	defer attacher.Close()
	var previous map[string]error
	for completeAt := time.Now(); ctx.Err() == nil; wait.Sleep(ctx, devicePollInterval) {
		if !g.hasLease() {
			if previous != nil || time.Since(completeAt) > deviceAlarmDelay { // a restarted agent has yet to renew the lease
				attacher.ReleaseSerialServers(ctx, g.Spec())
			}
			continue
		}
		spec := g.Spec()
		hasDevices := slices.ContainsFunc(spec.Devices, func(d vm.Device) bool { return d.Name != "" })
		if hasDevices && !g.mayAttachDevices(ctx) {
			continue
		}
		results := attacher.Reconcile(ctx, spec)
		if results == nil || ctx.Err() != nil {
			continue
		}
		if !hasDevices && spec.Protection.FastFailover && attacher.HasDetachedAll(ctx, spec) {
			g.SetGateBypassed(false)
		}
		m.Devices.Store(&results)
		var missing []string
		for _, name := range slices.Sorted(maps.Keys(results)) {
			if before, known := previous[name]; results[name] != nil {
				missing = append(missing, fmt.Sprintf("device %s: %s", name, events.JoinLines(results[name].Error())))
			} else if before != nil || !known && (previous != nil || !m.StartedByPreviousAgent) {
				g.host.Journal.RecordThrottled(events.Info, "device-attached", g.Name(), fmt.Sprintf("device %s is attached to %s", name, g.Name()))
			}
		}
		if previous = results; len(missing) == 0 {
			completeAt = time.Now()
		}
		if len(missing) == 0 || time.Since(completeAt) > deviceAlarmDelay {
			g.host.Alarms.RaiseOrClear(alarmDevice, g.Name(), len(missing) > 0, g.Name()+" runs without "+strings.Join(missing, "; "))
		}
	}
	if !g.host.guests.IsAgentStopping() {
		g.host.Alarms.RaiseOrClear(alarmDevice, g.Name(), false, "")
	}
}
