package sim

import (
	"time"

	"vmctl/ha"
)

// uptime is the time on a host's clock when its agent starts after a boot.
const uptime = 10 * time.Second

var hostVerbs = []verb{
	{pattern: "HOST power off", help: "the host loses power, and all its processes end", do: func(st *stage, a args) {
		st.powerOff(st.host(a.hosts[0]))
	}},
	{pattern: "HOST power on", help: "the host boots; its clock restarts and its agent starts", do: func(st *stage, a args) {
		h := st.host(a.hosts[0])
		if !h.power {
			h.offset = int64(uptime) - st.w.now - st.w.now/1_000_000*h.ppm
			h.power = true
		}
		h.startAgent()
	}},
	{pattern: "HOST agent stop", help: "the agent exits; guests and guards keep running", do: func(st *stage, a args) {
		st.host(a.hosts[0]).stopAgent()
	}},
	{pattern: "HOST agent start", help: "the agent starts and adopts the running guests", do: func(st *stage, a args) {
		st.host(a.hosts[0]).startAgent()
	}},
	{pattern: "HOST agent restart TIME", help: "the agent is down for that long, as in an upgrade", do: func(st *stage, a args) {
		h := st.host(a.hosts[0])
		h.stopAgent()
		st.after(a.times[0], func() {
			st.logf(string(h.id), "the agent has restarted")
			h.startAgent()
		})
	}},
	{pattern: "HOST agent pause", help: "the agent gets no CPU time (SIGSTOP)", do: func(st *stage, a args) {
		st.host(a.hosts[0]).paused++
	}},
	{pattern: "HOST agent continue", help: "the agent continues and processes its queued events", do: func(st *stage, a args) {
		h := st.host(a.hosts[0])
		h.paused = 0
		h.drain()
	}},
	{pattern: "NODE suspend", help: "the host is suspended: agent, guards and guests stop, and the clock advances", do: func(st *stage, a args) {
		h := st.host(a.hosts[0])
		h.suspended = 1
	}},
	{pattern: "NODE wake", help: "the host wakes up", do: func(st *stage, a args) {
		h := st.host(a.hosts[0])
		if h.suspended > 0 {
			h.wake()
		}
	}},
	{pattern: "HOST store full", help: "every durable write fails", do: func(st *stage, a args) {
		st.host(a.hosts[0]).full = 1
	}},
	{pattern: "HOST store slow", help: "storing a record takes three seconds", do: func(st *stage, a args) {
		st.host(a.hosts[0]).slow = 1
	}},
	{pattern: "HOST store ok", help: "the store works again", do: func(st *stage, a args) {
		h := st.host(a.hosts[0])
		h.full, h.slow = 0, 0
	}},
	{pattern: "HOST clock back TIME", help: "the host's monotonic clock goes backwards, which should never happen", do: func(st *stage, a args) {
		st.host(a.hosts[0]).offset -= int64(a.times[0])
	}},
	{pattern: "device of NODE fails", help: "the node's fencing device stops responding", do: func(st *stage, a args) {
		st.fenceErrs[a.hosts[0]] = "the fencing device does not respond"
	}},
	{pattern: "device of NODE works", help: "the fencing device responds again", do: func(st *stage, a args) {
		delete(st.fenceErrs, a.hosts[0])
	}},
}

// fenceTime is how long a fencing device takes to power a host off and confirm it.
const fenceTime = time.Second

// fence simulates the fencing device in a scripted scenario. The device powers the target off even
// if the requesting node fails in the meantime.
func (st *stage) fence(h *host, a ha.Fence) {
	st.logf(string(h.id), "starts a fence operation against %s", a.Node)
	agentGen := h.agentGen
	st.after(fenceTime, func() {
		fault := st.fenceErrs[a.Node]
		if target := st.host(a.Node); fault == "" && target.power {
			st.logf("device", "%s is powered off", a.Node)
			st.powerOff(target)
		}
		if h.agentGen == agentGen {
			h.deliver(ha.Fenced{ID: a.ID, OK: fault == "", Err: fault})
		}
	})
}

func (st *stage) powerOff(h *host) {
	h.powerOff()
	h.paused = 0
}

var linkVerbs = []verb{
	{pattern: "link HOST HOST cut", help: "the link drops all messages in both directions", do: func(st *stage, a args) { st.link(a, 1, 1) }},
	{pattern: "link HOST HOST restore", help: "the link works again in both directions", do: func(st *stage, a args) { st.link(a, 0, 0) }},
	{pattern: "link HOST to HOST cut", help: "the link drops all messages from the first host to the second", do: func(st *stage, a args) {
		st.link(a, 1, -1)
	}},
	{pattern: "link HOST to HOST restore", help: "the link works again from the first host to the second", do: func(st *stage, a args) { st.link(a, 0, -1) }},
	{pattern: "link HOST HOST slow TIME", help: "every message takes that long", do: func(st *stage, a args) { st.lag(a, a.times[0]) }},
	{pattern: "link HOST HOST fast", help: "messages take 2 ms again", do: func(st *stage, a args) { st.lag(a, 0) }},
	{
		pattern: "link HOST HOST flap TIME for TIME",
		help:    "the link alternates between down and up; the times are one phase and the total",
		do: func(st *stage, a args) {
			st.flap(a, true, st.w.now+int64(a.times[1]))
		},
	},
	{pattern: "switch off", help: "all hosts lose contact with each other", do: func(st *stage, _ args) { st.setSwitch(true) }},
	{pattern: "switch on", help: "the switch works again", do: func(st *stage, _ args) { st.setSwitch(false) }},
}

// link sets each direction of a link: 1 cuts it, 0 restores it, and -1 leaves it unchanged.
func (st *stage) link(a args, forward, reverse int) {
	from, to := st.host(a.hosts[0]).index, st.host(a.hosts[1]).index
	for _, d := range []struct{ from, to, cut int }{{from, to, forward}, {to, from, reverse}} {
		if d.cut >= 0 && d.from != d.to {
			st.severed[d.from][d.to] = d.cut == 1
		}
	}
	st.applyLinks()
}

// applyLinks updates the network from the state of the individual links and of the switch.
func (st *stage) applyLinks() {
	for i := range st.w.net.links {
		for j := range st.w.net.links[i] {
			cut := 0
			if st.switchOff || st.severed[i][j] {
				cut = 1
			}
			st.w.net.links[i][j].cut = cut
		}
	}
}

func (st *stage) setSwitch(off bool) {
	st.switchOff = off
	st.applyLinks()
}

func (st *stage) lag(a args, d time.Duration) {
	from, to := st.host(a.hosts[0]).index, st.host(a.hosts[1]).index
	for _, l := range []*link{&st.w.net.links[from][to], &st.w.net.links[to][from]} {
		l.slow, l.lag = 0, d
		if d > 0 {
			l.slow = 1
		}
	}
}

func (st *stage) flap(a args, cut bool, end int64) {
	if st.w.now >= end {
		st.link(a, 0, 0)
		st.logf("==", "the flapping ends")
		return
	}
	down := 0
	if cut {
		down = 1
	}
	st.link(a, down, down)
	st.after(a.times[0], func() { st.flap(a, !cut, end) })
}

// reachable reports whether a node can currently forward requests to another.
func (st *stage) reachable(from, to ha.NodeID) bool {
	a, b := st.host(from), st.host(to)
	return from == to && a.running() || st.w.linked(a, b)
}
