package sim

import (
	"fmt"
	"strings"
	"time"

	"vmctl/ha"
	"vmctl/ha/scheduler"
)

var guestVerbs = []verb{
	{pattern: "guest GUEST crash", help: "the guest's QEMU crashes", do: func(st *stage, a args) {
		v := st.w.volume(a.guests[0])
		for _, h := range st.w.hosts[:nodes] {
			if h.machine[v.index].alive {
				h.killGuest(v)
				st.onCrash(h, v, "QEMU crashed")
			}
		}
	}},
	{pattern: "guest GUEST broken", help: "every later start of the guest fails", do: func(st *stage, a args) {
		st.startErrs[a.guests[0]], st.brokenOn[a.guests[0]], st.resumeOnly[a.guests[0]] = "QEMU failed to start", "", false
	}},
	{pattern: "guest GUEST broken on NODE", help: "every later start of the guest on that node fails", do: func(st *stage, a args) {
		st.startErrs[a.guests[0]], st.brokenOn[a.guests[0]], st.resumeOnly[a.guests[0]] = "QEMU failed to start", a.hosts[0], false
	}},
	{pattern: "guest GUEST unresumable", help: "the guest's checkpoint cannot be loaded, but a boot works", do: func(st *stage, a args) {
		st.startErrs[a.guests[0]], st.brokenOn[a.guests[0]], st.resumeOnly[a.guests[0]] = "the checkpoint cannot be loaded", "", true
	}},
	{pattern: "guest GUEST repaired", help: "the guest can be started again", do: func(st *stage, a args) {
		delete(st.startErrs, a.guests[0])
	}},
	{pattern: "guest GUEST idle", help: "the guest stops writing", do: func(st *stage, a args) {
		st.w.volume(a.guests[0]).writeRate = 0
	}},
	{pattern: "guest GUEST busy", help: "the guest writes again", do: func(st *stage, a args) {
		st.w.volume(a.guests[0]).writeRate = 1
	}},
}

var userVerbs = []verb{
	{pattern: "user create GUEST", help: "creates the guest on its home node", do: func(st *stage, a args) {
		for _, g := range st.config.guests {
			if h := st.host(g.on); g.id == a.guests[0] {
				st.sendRequest(h, fmt.Sprintf("create %s on %s", g.id, g.on), nil, func(id uint64) ha.Event { return addGuestEvent(g, id) })
			}
		}
	}},
	{pattern: "user stop GUEST", help: "stores that the guest should be stopped, then stops it", do: func(st *stage, a args) {
		v := st.w.volume(a.guests[0])
		st.sendToOwner("stop", v, func(id uint64) ha.Event { return ha.SetRun{ID: id, Guest: v.id} }, st.killOnSuccess(v))
	}},
	{pattern: "user start GUEST", help: "stores that the guest should run", do: func(st *stage, a args) {
		v := st.w.volume(a.guests[0])
		if h, bad := st.ownerFor(v); bad == "" {
			if s := st.driverOf(h); s != nil {
				s.step(scheduler.UserRequestedStart{ID: v.id})
			}
		}
		st.sendToOwner("start", v, func(id uint64) ha.Event { return ha.SetRun{ID: id, Guest: v.id, Run: true} }, nil)
	}},
	{pattern: "user remove GUEST", help: "stops the guest and removes it permanently", do: func(st *stage, a args) {
		v := st.w.volume(a.guests[0])
		st.sendToOwner("remove", v, func(id uint64) ha.Event { return ha.RemoveGuest{ID: id, Guest: v.id} }, st.killOnSuccess(v))
	}},
	{pattern: "user level GUEST LEVEL", help: "changes the protection level", do: func(st *stage, a args) {
		v, level := st.w.volume(a.guests[0]), ha.ProtectionLevel(a.words[0])
		st.sendToOwner("level "+a.words[0]+" for", v, func(id uint64) ha.Event { return ha.SetLevel{ID: id, Guest: v.id, Level: level} }, nil)
	}},
	{pattern: "user promote GUEST on NODE [confirm-peer-off] [accept-outdated]", help: "promotes the guest manually on that node", do: func(st *stage, a args) {
		v, h := st.w.volume(a.guests[0]), st.host(a.hosts[0])
		v.manual = true
		text := fmt.Sprintf("promote %s on %s", v.id, h.id)
		refused := func(r ha.Reply) { v.manual = v.manual && (r.Code == ha.OK || r.Code == ha.CodeStorage) }
		st.sendRequest(h, text, refused, func(id uint64) ha.Event {
			return ha.Promote{ID: id, Guest: v.id, ConfirmPeerOff: a.flags["confirm-peer-off"], AcceptOutdated: a.flags["accept-outdated"]}
		})
	}},
	{pattern: "user switchover GUEST", help: "the peer resumes the guest from a final checkpoint", do: func(st *stage, a args) {
		v := st.w.volume(a.guests[0])
		st.switchOver("switchover "+string(v.id), v, false, 0, nil)
	}},
	{pattern: "user migrate GUEST", help: "memory is copied for three seconds, then the peer resumes the guest", do: func(st *stage, a args) {
		v := st.w.volume(a.guests[0])
		st.switchOver("migrate "+string(v.id), v, true, 3*time.Second, nil)
	}},
	{pattern: "user maintenance NODE on", help: "drains the node, one guest at a time", do: func(st *stage, a args) {
		h := st.host(a.hosts[0])
		if !h.running() {
			st.logReply(fmt.Sprintf("maintenance on %s", h.id), ha.Reply{Code: ha.CodeUnreachable, Text: "its agent does not respond"})
			return
		}
		st.maintenance[h] = true
		st.evacuate(h, st.w.guests, nil, nil)
	}},
	{pattern: "user maintenance NODE off", help: "the node accepts guests again", do: func(st *stage, a args) {
		delete(st.maintenance, st.host(a.hosts[0]))
	}},
	{pattern: "user witness add WITNESS on NODE", help: "makes that witness the tiebreaker", do: func(st *stage, a args) {
		st.configure(a.hosts[1], func(c *ha.ClusterConfig) { c.Mode, c.Witness = ha.ModeWitness, a.hosts[0] })
	}},
	{pattern: "user witness remove on NODE", help: "leaves the cluster without a tiebreaker", do: func(st *stage, a args) {
		st.configure(a.hosts[0], func(c *ha.ClusterConfig) { c.Mode, c.Witness = ha.ModeNone, "" })
	}},
	{
		pattern: "user mode fence TIME on NODE",
		help:    "makes a fencing device the tiebreaker; the time is the delay of the node that fences second",
		do: func(st *stage, a args) {
			st.configure(a.hosts[0], func(c *ha.ClusterConfig) { c.Mode, c.Witness, c.FenceDelay = ha.ModeFence, "", a.times[0] })
		},
	},
	{
		pattern: "user mode bias NODE on NODE",
		help:    "makes the first node the preferred node, the only target of an automatic failover",
		do: func(st *stage, a args) {
			st.configure(a.hosts[1], func(c *ha.ClusterConfig) { c.Mode, c.Witness, c.Bias = ha.ModePreferredNode, "", a.hosts[0] })
		},
	},
}

// sendRequest sends a request to a node's lease state machine and logs the reply.
func (st *stage) sendRequest(h *host, text string, then func(ha.Reply), event func(id uint64) ha.Event) {
	if !h.power || !h.agent {
		st.logReply(text, ha.Reply{Code: ha.CodeUnreachable, Text: fmt.Sprintf("the agent of %s does not respond", h.id)})
		return
	}
	st.lastRequestID++
	st.requests[st.lastRequestID] = request{text, then}
	h.deliver(event(st.lastRequestID))
}

// ownerFor returns the node that would handle a user's request for a guest, or why there is none.
// As in the product, the request goes to a running agent, which forwards it to the guest's owner.
func (st *stage) ownerFor(v *volume) (*host, string) {
	for _, h := range st.w.hosts[:nodes] {
		if !h.running() {
			continue
		}
		r, known := h.records[v.id]
		switch {
		case !known:
			return nil, fmt.Sprintf("%s has no record of the guest", h.id)
		case !st.reachable(h.id, r.Owner):
			return nil, fmt.Sprintf("the owner, %s, does not respond to %s", r.Owner, h.id)
		}
		return st.host(r.Owner), ""
	}
	return nil, "no agent responds"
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

// killOnSuccess returns a reply handler that kills the guest once its owner has accepted the
// request to stop or remove it.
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
