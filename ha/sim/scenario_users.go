package sim

import (
	"fmt"
	"strings"
	"time"

	"vmctl/ha"
	"vmctl/ha/scheduler"
)

var guestVerbs = []verb{
	{pattern: "guest GUEST crash", help: "its QEMU dies by itself", do: func(st *stage, a args) {
		v := st.w.volume(a.guests[0])
		for _, h := range st.w.hosts[:nodes] {
			if h.machine[v.index].alive {
				h.killGuest(v)
				st.onCrash(h, v, "QEMU died")
			}
		}
	}},
	{pattern: "guest GUEST broken", help: "each start of it fails from here on", do: func(st *stage, a args) {
		st.startErrs[a.guests[0]], st.brokenOn[a.guests[0]], st.resumeOnly[a.guests[0]] = "QEMU says no", "", false
	}},
	{pattern: "guest GUEST broken on NODE", help: "each start of it on that node fails", do: func(st *stage, a args) {
		st.startErrs[a.guests[0]], st.brokenOn[a.guests[0]], st.resumeOnly[a.guests[0]] = "QEMU says no", a.hosts[0], false
	}},
	{pattern: "guest GUEST unresumable", help: "its memory does not load, a boot works", do: func(st *stage, a args) {
		st.startErrs[a.guests[0]], st.brokenOn[a.guests[0]], st.resumeOnly[a.guests[0]] = "the state does not load", "", true
	}},
	{pattern: "guest GUEST repaired", help: "it starts again", do: func(st *stage, a args) {
		delete(st.startErrs, a.guests[0])
	}},
	{pattern: "guest GUEST idle", help: "it writes nothing from here on", do: func(st *stage, a args) {
		st.w.volume(a.guests[0]).writeRate = 0
	}},
	{pattern: "guest GUEST busy", help: "it writes again", do: func(st *stage, a args) {
		st.w.volume(a.guests[0]).writeRate = 1
	}},
}

var userVerbs = []verb{
	{pattern: "user create GUEST", help: "the guest of that name begins on its node", do: func(st *stage, a args) {
		for _, g := range st.config.guests {
			if h := st.host(g.on); g.id == a.guests[0] {
				st.sendRequest(h, fmt.Sprintf("create %s on %s", g.id, g.on), nil, func(id uint64) ha.Event { return addGuestEvent(g, id) })
			}
		}
	}},
	{pattern: "user stop GUEST", help: "the wish is stored, then the guest ends", do: func(st *stage, a args) {
		v := st.w.volume(a.guests[0])
		st.sendToOwner("stop", v, func(id uint64) ha.Event { return ha.SetRun{ID: id, Guest: v.id} }, st.killOnSuccess(v))
	}},
	{pattern: "user start GUEST", help: "it shall run", do: func(st *stage, a args) {
		v := st.w.volume(a.guests[0])
		if h, bad := st.ownerFor(v); bad == "" {
			if s := st.driverOf(h); s != nil {
				s.step(scheduler.UserRequestedStart{ID: v.id})
			}
		}
		st.sendToOwner("start", v, func(id uint64) ha.Event { return ha.SetRun{ID: id, Guest: v.id, Run: true} }, nil)
	}},
	{pattern: "user remove GUEST", help: "it is ended and removed for good", do: func(st *stage, a args) {
		v := st.w.volume(a.guests[0])
		st.sendToOwner("remove", v, func(id uint64) ha.Event { return ha.RemoveGuest{ID: id, Guest: v.id} }, st.killOnSuccess(v))
	}},
	{pattern: "user level GUEST LEVEL", help: "its protection is changed", do: func(st *stage, a args) {
		v, level := st.w.volume(a.guests[0]), ha.ProtectionLevel(a.words[0])
		st.sendToOwner("level "+a.words[0]+" for", v, func(id uint64) ha.Event { return ha.SetLevel{ID: id, Guest: v.id, Level: level} }, nil)
	}},
	{pattern: "user promote GUEST on NODE [confirm-peer-off] [accept-outdated]", help: "an operator's word", do: func(st *stage, a args) {
		v, h := st.w.volume(a.guests[0]), st.host(a.hosts[0])
		v.manual = true
		text := fmt.Sprintf("promote %s on %s", v.id, h.id)
		refused := func(r ha.Reply) { v.manual = v.manual && (r.Code == ha.OK || r.Code == ha.CodeStorage) }
		st.sendRequest(h, text, refused, func(id uint64) ha.Event {
			return ha.Promote{ID: id, Guest: v.id, ConfirmPeerOff: a.flags["confirm-peer-off"], AcceptOutdated: a.flags["accept-outdated"]}
		})
	}},
	{pattern: "user handover GUEST", help: "a last checkpoint, then the peer goes on with it", do: func(st *stage, a args) {
		v := st.w.volume(a.guests[0])
		st.switchOver("handover "+string(v.id), v, false, 0, nil)
	}},
	{pattern: "user migrate GUEST", help: "the memory is sent for three seconds, then the peer goes on with it", do: func(st *stage, a args) {
		v := st.w.volume(a.guests[0])
		st.switchOver("migrate "+string(v.id), v, true, 3*time.Second, nil)
	}},
	{pattern: "user maintenance NODE on", help: "the node hands its guests over, one after the other", do: func(st *stage, a args) {
		h := st.host(a.hosts[0])
		if !h.running() {
			st.logReply(fmt.Sprintf("maintenance on %s", h.id), ha.Reply{Code: ha.CodeUnreachable, Text: "its agent does not answer"})
			return
		}
		st.maintenance[h] = true
		st.evacuate(h, st.w.guests, nil, nil)
	}},
	{pattern: "user maintenance NODE off", help: "the node takes guests again", do: func(st *stage, a args) {
		delete(st.maintenance, st.host(a.hosts[0]))
	}},
	{pattern: "user witness add WITNESS on NODE", help: "the cluster's third vote is this witness from now on", do: func(st *stage, a args) {
		st.configure(a.hosts[1], func(c *ha.ClusterConfig) { c.Mode, c.Witness = ha.ModeWitness, a.hosts[0] })
	}},
	{pattern: "user witness remove on NODE", help: "the cluster has no third vote from now on", do: func(st *stage, a args) {
		st.configure(a.hosts[0], func(c *ha.ClusterConfig) { c.Mode, c.Witness = ha.ModeNone, "" })
	}},
	{pattern: "user mode fence TIME on NODE", help: "a fencing device is the third vote; the time is the delay of who does not go first", do: func(st *stage, a args) {
		st.configure(a.hosts[0], func(c *ha.ClusterConfig) { c.Mode, c.Witness, c.FenceDelay = ha.ModeFence, "", a.times[0] })
	}},
	{pattern: "user mode bias NODE on NODE", help: "the first node alone takes guests over, on its own vote", do: func(st *stage, a args) {
		st.configure(a.hosts[1], func(c *ha.ClusterConfig) { c.Mode, c.Witness, c.Bias = ha.ModeBias, "", a.hosts[0] })
	}},
}

// sendRequest sends a request to a node's core and logs the reply.
func (st *stage) sendRequest(h *host, text string, then func(ha.Reply), event func(id uint64) ha.Event) {
	if !h.power || !h.agent {
		st.logReply(text, ha.Reply{Code: ha.CodeUnreachable, Text: fmt.Sprintf("the agent of %s does not answer", h.id)})
		return
	}
	st.lastRequestID++
	st.requests[st.lastRequestID] = request{text, then}
	h.deliver(event(st.lastRequestID))
}

// ownerFor returns the node that handles requests for a guest, or why there is none. The first node
// with a running agent forwards the request to the owner that it knows.
func (st *stage) ownerFor(v *volume) (*host, string) {
	for _, h := range st.w.hosts[:nodes] {
		if !h.running() {
			continue
		}
		r, known := h.records[v.id]
		switch {
		case !known:
			return nil, fmt.Sprintf("%s knows no such guest", h.id)
		case !st.reachable(h.id, r.Owner):
			return nil, fmt.Sprintf("the owner, %s, does not answer %s", r.Owner, h.id)
		}
		return st.host(r.Owner), ""
	}
	return nil, "no agent answers"
}

// sendToOwner sends a request to a guest's owner.
func (st *stage) sendToOwner(command string, v *volume, event func(id uint64) ha.Event, then func(ha.Reply)) {
	text := fmt.Sprintf("%s %s", command, v.id)
	h, problem := st.ownerFor(v)
	if problem != "" {
		st.logReply(text, ha.Reply{Code: ha.CodeUnreachable, Text: problem})
		return
	}
	st.sendRequest(h, text, then, event)
}

// killOnSuccess returns a reply handler that kills the guest once the core has stored that it
// should stop.
func (st *stage) killOnSuccess(v *volume) func(ha.Reply) {
	h, _ := st.ownerFor(v)
	return func(r ha.Reply) {
		if r.Code == ha.OK {
			h.killGuest(v)
		}
	}
}

// configure changes the cluster configuration on one node. The other node learns of it from
// heartbeats.
func (st *stage) configure(on ha.NodeID, change func(*ha.ClusterConfig)) {
	h := st.host(on)
	n := h.cluster
	change(&n)
	n.Gen, n.By = n.Gen+1, on
	st.sendRequest(h, clusterText(n), nil, func(id uint64) ha.Event { return ha.SetCluster{ID: id, Cluster: n} })
}

func clusterText(c ha.ClusterConfig) string {
	return strings.TrimSpace(fmt.Sprintf("mode %s %s%s", c.Mode, c.Witness, c.Bias))
}
