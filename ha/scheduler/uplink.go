package scheduler

import (
	"slices"
	"time"
)

// The timing of uplink monitoring. A bridge's uplink is its way to the LAN.
const (
	// UplinkLossDelay is how long an uplink must be down to count as lost, and up to count as restored.
	// It covers the renegotiation of a link.
	UplinkLossDelay = 4 * time.Second
	// UplinkSettleTime is how long an uplink is distrusted after it was down. It covers the time by
	// which one port of a rebooting switch can return before another.
	UplinkSettleTime = time.Minute

	// An uplink that keeps flapping is also lost once it was down for flapDowntime of the last
	// UplinkSettleTime.
	flapDowntime = 20 * time.Second
	// An uplink is flapping if it had flapOutages outages within flapWindow.
	flapOutages = 3
	flapWindow  = 5 * time.Minute
)

// UplinkState summarizes the recent history of one uplink. The nodes exchange it. It has no instants,
// so that their clocks need not agree.
type UplinkState struct {
	Up       bool          `msgpack:"up"`
	For      time.Duration `msgpack:"for"`  // how long Up has had its value
	Lost     bool          `msgpack:"lost"` // down for long enough to act, and not yet restored
	Flapping bool          `msgpack:"flapping,omitempty"`
	Reason   string        `msgpack:"reason"` // why the uplink was last down; names the interface
}

// UplinkHistory tracks one uplink. The zero value is an uplink that has never been down.
type UplinkHistory struct {
	outages []outage // those within flapWindow, oldest first
	lost    bool
	reason  string
}

// outage is a period in which an uplink was down. Times count from any fixed instant.
type outage struct {
	from, to time.Duration
	over     bool
}

// Observe records a sample. downReason is empty if the uplink is up. Observe returns the uplink's
// state, and whether that state is notable: the uplink is down, or has been within UplinkSettleTime.
func (h *UplinkHistory) Observe(now time.Duration, downReason string) (state UplinkState, notable bool) {
	h.outages = slices.DeleteFunc(h.outages, func(o outage) bool { return o.over && now-o.to > flapWindow })
	up := downReason == ""
	if n := len(h.outages); n > 0 && !h.outages[n-1].over {
		h.outages[n-1].to, h.outages[n-1].over = now, up
	} else if !up {
		h.outages = append(h.outages, outage{from: now, to: now})
	}
	if len(h.outages) == 0 {
		h.lost = false
		return UplinkState{Up: true}, false
	}
	last := h.outages[len(h.outages)-1]
	state = UplinkState{Up: up, For: now - last.to, Flapping: len(h.outages) >= flapOutages}
	if up {
		h.lost = h.lost && state.For < UplinkLossDelay
	} else {
		state.For, h.reason = now-last.from, downReason
		h.lost = h.lost || state.For >= UplinkLossDelay || state.Flapping && h.downtimeSince(now-UplinkSettleTime) >= flapDowntime
	}
	state.Lost, state.Reason = h.lost, h.reason
	return state, !up || state.For < UplinkSettleTime
}

func (h *UplinkHistory) downtimeSince(since time.Duration) (total time.Duration) {
	for _, o := range h.outages {
		total += max(0, o.to-max(o.from, since))
	}
	return total
}

// Uplinks holds the notable states of one host's uplinks, by bridge. A bridge without an entry has
// had its uplink for a long time, or has none by design.
type Uplinks map[string]UplinkState

// FirstLost returns the first of the bridges whose uplink is lost, or "".
func (u Uplinks) FirstLost(bridges []string) string {
	for _, bridge := range bridges {
		if u[bridge].Lost {
			return bridge
		}
	}
	return ""
}

// BetterOnPeer returns the bridge for whose sake a guest with the given bridges should migrate to the
// peer, or "" if the guest should stay. The guest migrates if it gains an uplink and loses none.
func BetterOnPeer(bridges []string, local, peer Uplinks) (gained string) {
	for _, bridge := range bridges {
		here := local[bridge]
		there, notable := peer[bridge]
		switch lost := here.Lost && !here.Up; {
		case !lost && notable && (!there.Up || there.Flapping):
			return ""
		case !lost || gained != "":
		case !notable:
			gained = bridge
		case there.Up && !there.Flapping && here.For >= UplinkLossDelay && there.For >= here.For+UplinkLossDelay/2:
			// The peer's outage had ended before this one began, and the peer has had time to report
			// another, so the two have no common cause.
			gained = bridge
		}
	}
	return gained
}

// WorseOnPeer returns a bridge whose uplink works here, but is down on the peer or has been within
// UplinkSettleTime. It returns "" if there is none. No optional migration may go to such a peer.
func WorseOnPeer(bridges []string, local, peer Uplinks) string {
	for _, bridge := range bridges {
		if _, notable := peer[bridge]; notable && !local[bridge].Lost {
			return bridge
		}
	}
	return ""
}
