package sim

import (
	"fmt"
	"slices"
	"strings"
	"time"

	"vmctl/ha"
)

// expectations are the script's assertions. They are checked independently of the golden log, so
// that -update cannot record wrong behaviour.
var expectations = []verb{
	{pattern: "expect GUEST runs on NODE", help: "the guest runs on that node and nowhere else", check: func(st *stage, a args) string {
		v := st.w.volume(a.guests[0])
		if on := st.runsOn(v); !slices.Equal(on, a.hosts) {
			return fmt.Sprintf("the guest runs on %v", on)
		}
		return ""
	}},
	{pattern: "expect GUEST runs somewhere", help: "the guest runs on exactly one node", check: func(st *stage, a args) string {
		if on := st.runsOn(st.w.volume(a.guests[0])); len(on) != 1 {
			return fmt.Sprintf("the guest runs on %v", on)
		}
		return ""
	}},
	{pattern: "expect GUEST runs nowhere", help: "a frozen guest counts as not running", check: func(st *stage, a args) string {
		if on := st.runsOn(st.w.volume(a.guests[0])); len(on) > 0 {
			return fmt.Sprintf("the guest runs on %v", on)
		}
		return ""
	}},
	{pattern: "expect GUEST frozen on NODE", help: "the guard has frozen the guest, with its memory intact", check: func(st *stage, a args) string {
		v, h := st.w.volume(a.guests[0]), st.host(a.hosts[0])
		if !h.machine[v.index].alive || st.executes(h, v) {
			return fmt.Sprintf("the guest %s there", stateOr(st.observed[v.index].on[h.index], "is not"))
		}
		return ""
	}},
	{pattern: "expect owner of GUEST is NODE", help: "the stored record with the highest epoch names that node", check: func(st *stage, a args) string {
		if r, _ := st.newest(a.guests[0]); r.Owner != a.hosts[0] {
			return fmt.Sprintf("the owner is %q", r.Owner)
		}
		return ""
	}},
	{pattern: "expect epoch of GUEST is COUNT", help: "the epoch is the number of owner changes plus one", check: func(st *stage, a args) string {
		if r, _ := st.newest(a.guests[0]); r.Epoch != a.count {
			return fmt.Sprintf("the epoch is %d", r.Epoch)
		}
		return ""
	}},
	{pattern: "expect GUEST in sync", help: "the replica is complete and eligible for failover", check: func(st *stage, a args) string {
		v := st.w.volume(a.guests[0])
		if r, _ := st.newest(v.id); r.Outdated || !v.engine.attached {
			return "the replica is outdated"
		}
		return ""
	}},
	{pattern: "expect GUEST outdated", help: "the replica is durably marked outdated", check: func(st *stage, a args) string {
		if r, _ := st.newest(a.guests[0]); !r.Outdated {
			return "the replica is not marked outdated"
		}
		return ""
	}},
	{pattern: "expect GUEST removed", help: "no node has the guest any more", check: func(st *stage, a args) string {
		if r, known := st.newest(a.guests[0]); known {
			return fmt.Sprintf("%s owns it at epoch %d", r.Owner, r.Epoch)
		}
		return ""
	}},
	{pattern: "expect GUEST lost nothing", help: "no acknowledged write was lost", check: func(st *stage, a args) string {
		if n := st.observed[st.w.volume(a.guests[0]).index].lostWrites; n > 0 {
			return fmt.Sprintf("%d acknowledged writes were lost", n)
		}
		return ""
	}},
	{pattern: "expect GUEST lost writes", help: "a promotion lost acknowledged writes", check: func(st *stage, a args) string {
		if st.observed[st.w.volume(a.guests[0]).index].lostWrites == 0 {
			return "no acknowledged write was lost"
		}
		return ""
	}},
	{pattern: "expect GUEST never down", help: "the guest had no downtime", check: func(st *stage, a args) string {
		return st.checkDowntime(a, 0)
	}},
	{pattern: "expect GUEST down at most TIME", help: "limits the guest's longest downtime", check: func(st *stage, a args) string {
		return st.checkDowntime(a, a.times[0])
	}},
	{pattern: "expect no alarm", help: "neither node has an alarm", check: func(st *stage, _ args) string {
		return strings.Join(slices.Concat(st.alarms(nodeNames[0]), st.alarms(nodeNames[1])), ", ")
	}},
	{pattern: "expect no alarm on NODE", check: func(st *stage, a args) string {
		return strings.Join(st.alarms(a.hosts[0]), ", ")
	}},
	{pattern: "expect alarm ALARM on NODE", help: "the node has an alarm of that kind, such as peer-lost", check: func(st *stage, a args) string {
		list := st.alarms(a.hosts[0])
		if !slices.ContainsFunc(list, func(s string) bool { return strings.HasPrefix(s, a.words[0]+" ") }) {
			return fmt.Sprintf("the alarms are %v", list)
		}
		return ""
	}},
}

// checkDowntime returns a complaint if the guest's longest downtime exceeds limit, or "".
func (st *stage) checkDowntime(a args, limit time.Duration) string {
	if d := st.downtime(st.w.volume(a.guests[0])); d > limit {
		return fmt.Sprintf("the guest was down for %v", d)
	}
	return ""
}

// alarms returns the raised alarms of a node, or nil if its agent is not running.
func (st *stage) alarms(id ha.NodeID) []string {
	h := st.host(id)
	core, ok := h.core.(*ha.LeaseCore)
	if !ok || !h.power || !h.agent {
		return nil
	}
	list := strings.FieldsFunc(st.plannerAlarms[h], func(r rune) bool { return r == '\n' })
	for _, a := range core.Status().Alarms {
		list = append(list, fmt.Sprintf("%s %s on %s", a.Kind, a.Guest, id))
	}
	return list
}

func stateOr(s state, otherwise string) string {
	if s == absent {
		return otherwise
	}
	return string(s)
}
