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
	{pattern: "expect GUEST runs on NODE", help: "there, and nowhere else", check: func(st *stage, a args) string {
		v := st.w.volume(a.guests[0])
		if on := st.runsOn(v); !slices.Equal(on, a.hosts) {
			return fmt.Sprintf("it runs on %v", on)
		}
		return ""
	}},
	{pattern: "expect GUEST runs somewhere", help: "on exactly one node, whichever", check: func(st *stage, a args) string {
		if on := st.runsOn(st.w.volume(a.guests[0])); len(on) != 1 {
			return fmt.Sprintf("it runs on %v", on)
		}
		return ""
	}},
	{pattern: "expect GUEST runs nowhere", help: "frozen counts as not running", check: func(st *stage, a args) string {
		if on := st.runsOn(st.w.volume(a.guests[0])); len(on) > 0 {
			return fmt.Sprintf("it runs on %v", on)
		}
		return ""
	}},
	{pattern: "expect GUEST frozen on NODE", help: "stopped by its guard, with its memory", check: func(st *stage, a args) string {
		v, h := st.w.volume(a.guests[0]), st.host(a.hosts[0])
		if !h.machine[v.index].alive || st.executes(h, v) {
			return fmt.Sprintf("it %s there", stateOr(st.observed[v.index].on[h.index], "is not"))
		}
		return ""
	}},
	{pattern: "expect owner of GUEST is NODE", help: "by the highest epoch that a node stored", check: func(st *stage, a args) string {
		if r, _ := st.newest(a.guests[0]); r.Owner != a.hosts[0] {
			return fmt.Sprintf("it is %q", r.Owner)
		}
		return ""
	}},
	{pattern: "expect epoch of GUEST is COUNT", help: "one more than changes of its owner", check: func(st *stage, a args) string {
		if r, _ := st.newest(a.guests[0]); r.Epoch != a.count {
			return fmt.Sprintf("it is %d", r.Epoch)
		}
		return ""
	}},
	{pattern: "expect GUEST in sync", help: "its replica is complete and counts", check: func(st *stage, a args) string {
		v := st.w.volume(a.guests[0])
		if r, _ := st.newest(v.id); r.Outdated || !v.engine.attached {
			return "its replica is outdated"
		}
		return ""
	}},
	{pattern: "expect GUEST outdated", help: "its replica lacks writes, and that is stored", check: func(st *stage, a args) string {
		if r, _ := st.newest(a.guests[0]); !r.Outdated {
			return "its replica counts"
		}
		return ""
	}},
	{pattern: "expect GUEST removed", help: "no node has it any more", check: func(st *stage, a args) string {
		if r, known := st.newest(a.guests[0]); known {
			return fmt.Sprintf("%s owns it at epoch %d", r.Owner, r.Epoch)
		}
		return ""
	}},
	{pattern: "expect GUEST lost nothing", help: "no acknowledged write was given up", check: func(st *stage, a args) string {
		if n := st.observed[st.w.volume(a.guests[0]).index].lostWrites; n > 0 {
			return fmt.Sprintf("%d acknowledged writes were given up", n)
		}
		return ""
	}},
	{pattern: "expect GUEST lost writes", help: "a promotion gave acknowledged writes up", check: func(st *stage, a args) string {
		if st.observed[st.w.volume(a.guests[0]).index].lostWrites == 0 {
			return "it lost nothing"
		}
		return ""
	}},
	{pattern: "expect GUEST never away", help: "it has run all the time", check: func(st *stage, a args) string {
		return st.checkDowntime(a, 0)
	}},
	{pattern: "expect GUEST away at most TIME", help: "the longest time it ran nowhere", check: func(st *stage, a args) string {
		return st.checkDowntime(a, a.times[0])
	}},
	{pattern: "expect no alarm", help: "on either node", check: func(st *stage, _ args) string {
		return strings.Join(slices.Concat(st.alarms(nodeNames[0]), st.alarms(nodeNames[1])), ", ")
	}},
	{pattern: "expect no alarm on NODE", check: func(st *stage, a args) string {
		return strings.Join(st.alarms(a.hosts[0]), ", ")
	}},
	{pattern: "expect alarm ALARM on NODE", help: "by its kind, as in peer-lost", check: func(st *stage, a args) string {
		list := st.alarms(a.hosts[0])
		if !slices.ContainsFunc(list, func(s string) bool { return strings.HasPrefix(s, a.words[0]+" ") }) {
			return fmt.Sprintf("there are %v", list)
		}
		return ""
	}},
}

// checkDowntime returns a complaint if the guest's longest downtime exceeds limit, or "".
func (st *stage) checkDowntime(a args, limit time.Duration) string {
	if d := st.downtime(st.w.volume(a.guests[0])); d > limit {
		return fmt.Sprintf("it was away for %v", d)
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
