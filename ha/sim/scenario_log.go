package sim

import (
	"fmt"
	"time"

	"vmctl/ha"
)

// observation is the last observed state of a guest.
type observation struct {
	on          [nodes]state
	downSince   int64 // since when the guest has run nowhere; 0 while it runs
	maxDowntime time.Duration
	lostWrites  uint64 // acknowledged writes lost to a promotion
}

// state is a guest's run state on one host.
type state string

const (
	absent state = ""
	runs   state = "runs"
	frozen state = "is frozen"
)

func (st *stage) clock() string {
	return fmt.Sprintf("%9.3f", float64(st.w.now-st.begin)/1e9)
}

func (st *stage) logf(who, format string, args ...any) {
	fmt.Fprintf(&st.log, "%s %-9s %s\n", st.clock(), who, fmt.Sprintf(format, args...))
}

func (st *stage) logGuest(h *host, v *volume, format string, args ...any) {
	st.logf(string(h.id), "%s: %s", v.id, fmt.Sprintf(format, args...))
}

// onAction writes the significant actions of a lease state machine to the scenario's log. It also
// passes leases and alarms to the host's recovery planner, which orders guest starts.
func (st *stage) onAction(h *host, a ha.Action) {
	who := string(h.id)
	switch a := a.(type) {
	case ha.DecisionExplanation:
		st.verdictCounts[a.Verdict]++
		st.logf(who, "%s: %s: %s", a.Guest, a.Verdict, a.Reason)
	case ha.Alarm:
		if s := st.driverOf(h); s != nil {
			s.onAlarm(a)
		}
		st.logf(who, "%s", alarmText(a))
	case ha.RenewLease:
		if s := st.driverOf(h); s != nil {
			s.leases[a.Guest] = lease{a.Epoch, a.Deadline}
		}
	case ha.TakeOver:
		st.logTakeOver(h, a)
	case ha.GiveUpOwnership:
		st.logf(who, "%s: yields to %s at epoch %d", a.Guest, a.Owner, a.Epoch)
	case ha.ReplicaMarkedOutdated:
		st.logf(who, "%s: the replica is durably outdated, writes continue unreplicated", a.Guest)
	case ha.ReplicaMarkedInSync:
		st.logf(who, "%s: the replica is in sync", a.Guest)
	case ha.GuestRemoved:
		st.logf(who, "%s: record deleted, the owner removed the guest", a.Guest)
	case ha.PersistCluster:
		st.logf(who, "cluster: %s", clusterText(a.Cluster))
	case ha.Reply:
		st.reply(a)
	}
}

func alarmText(a ha.Alarm) string {
	name := string(a.Kind)
	if a.Guest != "" {
		name += " " + string(a.Guest)
	}
	if !a.On {
		return "alarm cleared: " + name
	}
	return "ALARM " + name + ": " + a.Text
}

// logTakeOver logs a takeover and counts the writes that it loses.
func (st *stage) logTakeOver(h *host, a ha.TakeOver) {
	v := st.w.volume(a.Guest)
	if v == nil {
		return
	}
	how := map[bool]string{true: "to run", false: "to stay stopped"}[a.Run]
	st.logGuest(h, v, "becomes the owner at epoch %d, %s", a.Epoch, how)
	if have := v.replica[h.index].version; a.Epoch > v.topEpoch && have < v.acked {
		st.observed[v.index].lostWrites += v.acked - have
		st.logGuest(h, v, "acknowledged writes are lost")
	}
}

// reply passes a lease state machine's reply to the simulated user who sent the request.
func (st *stage) reply(r ha.Reply) {
	q, known := st.requests[r.ID]
	if !known {
		return
	}
	delete(st.requests, r.ID)
	if q.text != "" {
		st.logReply(q.text, r)
	}
	if q.then != nil {
		q.then(r)
	}
}

func (st *stage) logReply(text string, r ha.Reply) {
	result := "done"
	if r.Code != ha.OK {
		result = fmt.Sprintf("refused (%s)", r.Code)
	}
	if r.Text != "" {
		result += ": " + r.Text
	}
	st.logf("user", "%s: %s", text, result)
}

// observe logs guests that have started, frozen or stopped since the last event, and reports the
// guests' state to each node's recovery planner.
func (st *stage) observe() {
	st.logTransitions()
	for _, h := range st.w.hosts[:nodes] {
		if s := st.driverOf(h); s != nil && s.alive() {
			s.reportGuests()
		}
	}
}

// logTransitions logs state changes of guards and guests, and tracks downtime.
func (st *stage) logTransitions() {
	for _, v := range st.w.guests {
		s := &st.observed[v.index]
		executing := false
		for i, h := range st.w.hosts[:nodes] {
			m := &h.machine[v.index]
			now := absent
			switch {
			case st.executes(h, v):
				now, executing = runs, true
				st.wakeAt(h, m.deadline)
			case m.alive:
				now = frozen
			}
			if was := s.on[i]; was != now {
				s.on[i] = now
				v.wantRunning = v.wantRunning && !m.alive
				st.logTransition(h, v, was, now)
			}
		}
		switch {
		case executing && s.downSince != 0:
			s.maxDowntime = max(s.maxDowntime, time.Duration(st.w.now-s.downSince))
			s.downSince = 0
		case !executing && s.downSince == 0:
			s.downSince = st.w.now
		}
	}
}

func (st *stage) logTransition(h *host, v *volume, was, now state) {
	m := h.machine[v.index]
	switch {
	case now == frozen && h.suspended > 0:
		st.logGuest(h, v, "is suspended with its host")
	case now == frozen:
		st.logGuest(h, v, "the guard freezes it, the lease of epoch %d expired", m.epoch)
	case was == frozen && now == runs:
		st.logGuest(h, v, "the guard thaws it, epoch %d", m.epoch)
	case now == runs:
		st.logGuest(h, v, "runs, epoch %d", m.epoch)
	case st.switchingOver[v]:
		st.logGuest(h, v, "is paused for its final checkpoint")
	case !h.power:
		st.logGuest(h, v, "is lost with its host")
	default:
		st.logGuest(h, v, "is terminated on this node")
	}
}

// wakeAt schedules an empty event at a lease deadline, so that the log shows the expiry at its
// exact time.
func (st *stage) wakeAt(h *host, deadline ha.Time) {
	if deadline == ha.Forever || st.woken[deadline] {
		return
	}
	st.woken[deadline] = true
	left := int64(deadline - h.local())
	st.w.after(left-left/1_000_000*h.ppm+1, func() {})
}

// summary ends the log with each guest's final state.
func (st *stage) summary() {
	st.logf("==", "end")
	for _, v := range st.w.guests {
		r, known := st.newest(v.id)
		if !known {
			st.logf("end", "%s: exists on no node", v.id)
			continue
		}
		on := "nowhere"
		if list := st.runsOn(v); len(list) > 0 {
			on = "on " + fmt.Sprint(list)[1:len(fmt.Sprint(list))-1]
		}
		replica := "in sync"
		if !v.engine.attached || r.Outdated {
			replica = "outdated"
		}
		s := &st.observed[v.index]
		st.logf("end", "%s: runs %s, epoch %d of %s, replica %s, longest downtime %s, writes lost: %d",
			v.id, on, r.Epoch, r.Owner, replica, st.downtime(v), s.lostWrites)
	}
}

// downtime returns the longest period in which a guest ran nowhere.
func (st *stage) downtime(v *volume) time.Duration {
	s := &st.observed[v.index]
	d := s.maxDowntime
	if s.downSince != 0 {
		d = max(d, time.Duration(st.w.now-s.downSince))
	}
	return d.Round(time.Millisecond)
}
