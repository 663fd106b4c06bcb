package hostnet

import (
	"cmp"
	"context"
	"fmt"
	"log/slog"
	"maps"
	"net/netip"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"vmctl/ha/scheduler"
	"vmctl/node/events"
	"vmctl/node/task"
	"vmctl/vm/network"
)

// AlarmUplinkLost is active while a bridge that guests use cannot reach the LAN on this host.
const AlarmUplinkLost = "uplink-lost"

const (
	uplinkInterval = time.Second
	probeTimeout   = 900 * time.Millisecond
	// maxMissedProbes is how many probes in a row must go unanswered before an uplink is down, so
	// that one lost packet is no outage.
	maxMissedProbes = 2
)

// UplinkMonitor watches whether the bridges of this host's guests and replicas reach the LAN.
type UplinkMonitor struct {
	// Bridges returns the bridges to watch.
	Bridges func() []string
	// Targets lists, by bridge, addresses of which one must answer.
	Targets map[string][]netip.Addr
	Alarms  *events.Alarms
	// OnChange is called when the other nodes should learn of a change.
	OnChange func()
	Log      *slog.Logger

	started time.Time
	bridges map[string]*watchedBridge // only Run uses it
	states  atomic.Pointer[scheduler.Uplinks]
}

type watchedBridge struct {
	history      scheduler.UplinkHistory
	ports        []string // the ports that the bridge last had
	missedProbes int
	probeError   string
}

// States returns the notable states of this host's uplinks. The caller must not modify them. known
// is false until the first sample has been taken.
func (m *UplinkMonitor) States() (states scheduler.Uplinks, known bool) {
	if m.states.Load() == nil {
		return nil, false
	}
	return *m.states.Load(), true
}

// Run samples the uplinks until ctx is done.
func (m *UplinkMonitor) Run(ctx context.Context) {
	m.started, m.bridges = time.Now(), map[string]*watchedBridge{}
	m.sample(ctx)
	task.Every(ctx, uplinkInterval, func() { m.sample(ctx) })
}

func (m *UplinkMonitor) sample(ctx context.Context) {
	names := m.Bridges()
	maps.DeleteFunc(m.bridges, func(name string, _ *watchedBridge) bool { return !slices.Contains(names, name) })
	var carriers map[string]network.BridgeCarrier
	if len(names) > 0 {
		var err error
		if carriers, err = network.BridgeCarriers(); err != nil {
			m.Log.Warn("cannot check the uplinks", "error", err)
			return
		}
	}
	var probes sync.WaitGroup
	for _, name := range names {
		if m.bridges[name] == nil {
			m.bridges[name] = &watchedBridge{}
		}
		if _, exists := carriers[name]; exists && len(m.Targets[name]) > 0 {
			probes.Go(func() { m.probe(ctx, name, m.bridges[name]) })
		}
	}
	probes.Wait()
	m.publish(carriers)
}

// probe counts a missed probe unless one of the bridge's targets answers. It does not count a probe
// that could not be sent, because this host's own error is no reason to migrate guests.
func (m *UplinkMonitor) probe(ctx context.Context, name string, bridge *watchedBridge) {
	targets := m.Targets[name]
	answered, failures := make([]bool, len(targets)), make([]error, len(targets))
	var probes sync.WaitGroup
	for i, target := range targets {
		probes.Go(func() { answered[i], failures[i] = network.Probe(ctx, name, target, probeTimeout) })
	}
	probes.Wait()
	bridge.missedProbes++
	if slices.Contains(answered, true) {
		bridge.missedProbes = 0
	}
	for _, err := range failures {
		if err == nil {
			continue
		}
		if bridge.missedProbes = 0; err.Error() != bridge.probeError {
			bridge.probeError = err.Error()
			m.Log.Warn("cannot probe an uplink", "error", err)
		}
	}
}

func (m *UplinkMonitor) publish(carriers map[string]network.BridgeCarrier) {
	states := scheduler.Uplinks{}
	var lost []string
	for _, name := range slices.Sorted(maps.Keys(m.bridges)) {
		bridge := m.bridges[name]
		state, notable := bridge.history.Observe(time.Since(m.started), bridge.downReason(carriers[name], m.Targets[name]))
		if notable {
			states[name] = state
		}
		if state.Lost {
			lost = append(lost, UplinkText(name, state))
		}
	}
	m.Alarms.RaiseOrClear(AlarmUplinkLost, "", len(lost) > 0, strings.Join(lost, "; "))
	before, known := m.States()
	m.states.Store(&states)
	if !known || !maps.EqualFunc(before, states, func(a, b scheduler.UplinkState) bool { return a.Up == b.Up && a.Lost == b.Lost }) {
		m.OnChange()
	}
}

// downReason returns why the bridge cannot reach the LAN, or "" if it can.
func (b *watchedBridge) downReason(carrier network.BridgeCarrier, targets []netip.Addr) string {
	if len(carrier.Ports) > 0 && !carrier.Virtual {
		b.ports = carrier.Ports
	}
	switch {
	case carrier.Down != "":
		return carrier.Down
	case len(carrier.Ports) == 0 && len(b.ports) > 0: // for example, a USB NIC was unplugged
		return strings.Join(b.ports, ", ") + " is no longer a port of the bridge"
	case b.missedProbes >= maxMissedProbes:
		return fmt.Sprintf("%s does not answer through %s", strings.Trim(fmt.Sprint(targets), "[]"), cmp.Or(strings.Join(carrier.Ports, ", "), "the bridge"))
	}
	return ""
}

// UplinkText describes an uplink that is down or has been lately.
func UplinkText(bridge string, state scheduler.UplinkState) string {
	if state.Up && !state.Lost {
		return fmt.Sprintf("bridge %s has had its uplink again for less than a minute", bridge)
	}
	return fmt.Sprintf("bridge %s has lost its uplink: %s", bridge, state.Reason)
}
