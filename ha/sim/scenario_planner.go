package sim

import (
	"reflect"
	"slices"
	"strings"
	"time"

	"vmctl/ha"
	"vmctl/ha/scheduler"
)

// plannerDriver connects a scheduler.RecoveryPlanner to the simulated node, for the lifetime of one
// agent process.
type plannerDriver struct {
	st       *stage
	h        *host
	agentGen uint64
	planner  *scheduler.RecoveryPlanner
	reported map[ha.GuestID]guestView
	probing  bool // the agent has just started and does not know yet which guests are running
	peer     scheduler.PeerNodeStateReport
	health   scheduler.LocalNodeAlarmReport
	taking   map[ha.GuestID]ha.TakeOver  // takeovers that are not carried out yet
	starts   map[ha.GuestID]startedGuest // each guest's last start attempt, and when the guest began to run
	leases   map[ha.GuestID]lease        // each guest's latest lease
	alarms   map[ha.GuestID][]ha.AlarmKind
}

type lease struct {
	epoch    uint64
	deadline ha.Time
}

type startedGuest struct {
	scheduler.AttemptGuestStart
	since int64
}

const (
	plannerTickInterval = 100 * time.Millisecond
	startTime           = 100 * time.Millisecond // duration of a resume or a QEMU launch
	failTime            = time.Second            // time until a start is known to have failed
	restartDelay        = 2 * time.Second        // delay before a guest that exited is restarted
)

// driverOf returns the planner driver of the host's current agent, or nil if there is none.
func (st *stage) driverOf(h *host) *plannerDriver {
	if h.isWitness() || !h.power || !h.agent {
		return nil
	}
	s := st.drivers[h.index]
	if s == nil || s.agentGen != h.agentGen {
		s = &plannerDriver{
			st:       st,
			h:        h,
			agentGen: h.agentGen,
			planner:  scheduler.NewRecoveryPlanner(string(h.id), scheduler.DefaultRecoveryTiming()),
			reported: map[ha.GuestID]guestView{},
			taking:   map[ha.GuestID]ha.TakeOver{},
			starts:   map[ha.GuestID]startedGuest{},
			leases:   map[ha.GuestID]lease{},
			alarms:   map[ha.GuestID][]ha.AlarmKind{},
		}
		st.drivers[h.index] = s
		s.probing = true
		s.reportGuests()
		s.probing = false
		s.tick()
	}
	return s
}

func (s *plannerDriver) alive() bool { return s.h.running() && s.h.agentGen == s.agentGen }

// tick reports the time, the peer and the alarms to the planner.
func (s *plannerDriver) tick() {
	if s.h.agentGen != s.agentGen {
		return
	}
	if s.alive() {
		s.reportGuests()
		s.reportNodes()
		s.step(scheduler.Tick{})
	}
	s.st.after(plannerTickInterval, s.tick)
}

func (s *plannerDriver) step(e scheduler.Event) {
	for _, a := range s.planner.Step(s.h.local(), e) {
		s.execute(a)
	}
}

func (s *plannerDriver) reportNodes() {
	st, other := s.st, s.st.other(s.h)
	core, ok := s.h.core.(*ha.LeaseCore)
	if !ok {
		return
	}
	status := core.Status()
	peerUp := status.PeerLastSeen != 0 && status.Now-status.PeerLastSeen <= ha.Time(st.w.timing.LeaseExpiryWait())
	peer := scheduler.PeerNodeStateReport{Name: string(other.id), Up: peerUp, Maintenance: st.maintenance[other]}
	if peerUp && st.w.linked(s.h, other) {
		peer.Alarm = st.driverOf(other).alarm("")
		for _, v := range st.w.guests {
			if other.machine[v.index].alive {
				peer.Running = append(peer.Running, v.id)
			}
		}
	}
	if !reflect.DeepEqual(peer, s.peer) {
		s.peer = peer
		s.step(peer)
	}
	if health := (scheduler.LocalNodeAlarmReport{Alarm: s.alarm("")}); health != s.health {
		s.health = health
		s.step(health)
	}
}

// reportGuests reports changed guests to the recovery planner. It first reports whether the peer is
// up, because the planner uses that to tell a switchover from a failover.
func (s *plannerDriver) reportGuests() {
	var events []scheduler.Event
	for _, v := range s.st.w.guests {
		r, known := s.h.records[v.id]
		_, reported := s.reported[v.id]
		switch {
		case known:
			if g := s.viewOf(v, r); g != s.reported[v.id] {
				s.reported[v.id] = g
				events = append(events, s.guestEvent(v, g))
			}
		case reported:
			delete(s.reported, v.id)
			events = append(events, scheduler.GuestRemoved{ID: v.id})
		}
	}
	if len(events) > 0 {
		s.reportNodes()
	}
	for _, e := range events {
		s.step(e)
	}
}

// guestView is the part of a guest's state whose changes are reported to the planner.
type guestView struct {
	rec                            ha.GuestRecord
	taking, alive, probing, synced bool
	resumable                      bool
	gaveUp, alarm                  string
}

// viewOf returns a guest's current state for the recovery planner. On a new owner, the state has
// probing set until the first lease arrives (ha.TakeOver), so that the planner does not start the
// guest yet.
func (s *plannerDriver) viewOf(v *volume, r ha.GuestRecord) guestView {
	taking, ordered := s.taking[v.id]
	g := guestView{rec: r, taking: ordered && taking.Epoch == r.Epoch, alive: s.h.machine[v.index].alive, alarm: s.alarm(v.id)}
	g.rec.Rev = 0
	g.resumable = g.taking && taking.Level != ha.LevelRestart && v.replica[s.h.index].hasMemory
	g.probing = r.Owner == s.h.id && (s.probing || !g.taking && s.leases[v.id].epoch != r.Epoch)
	g.synced = v.activeHost() == s.h && v.engine.attached && r.Level == ha.LevelResume
	g.gaveUp = s.st.gaveUp[s.h][v.id]
	return g
}

// guestEvent converts a guest's state into the planner's event.
func (s *plannerDriver) guestEvent(v *volume, g guestView) scheduler.GuestStateReport {
	line := s.st.config.guests[v.index]
	return scheduler.GuestStateReport{
		ID: v.id, Name: string(v.id), Policy: line.policy, Home: string(line.on), Run: g.rec.Run && !g.rec.Gone,
		Mine: g.rec.Owner == s.h.id && !g.rec.Gone, Epoch: g.rec.Epoch, Covered: g.rec.Level != ha.LevelNone,
		Taking: g.taking, Resumable: g.resumable, Running: g.alive, Looking: g.probing, GaveUp: g.gaveUp,
		Synced: g.synced, Alarm: g.alarm,
	}
}

func (s *plannerDriver) execute(a scheduler.Action) {
	st := s.st
	switch a := a.(type) {
	case scheduler.AttemptGuestStart:
		st.after(startTime, func() { s.start(a) })
	case scheduler.PersistStartAbandonedReason:
		if st.gaveUp[s.h] == nil {
			st.gaveUp[s.h] = map[ha.GuestID]string{}
		}
		st.gaveUp[s.h][a.ID] = a.Reason
	case scheduler.StartFailback:
		st.switchOver("", st.w.volume(a.ID), false, 0, func(r ha.Reply) {
			done := scheduler.FailbackDone{ID: a.ID}
			if r.Code != ha.OK {
				done.Err = r.Text
			}
			if s.alive() {
				s.step(done)
			}
		})
	case scheduler.Alarm:
		name := string(a.Kind) + " " + string(a.ID)
		st.plannerAlarms[s.h] = strings.ReplaceAll(st.plannerAlarms[s.h], name+"\n", "")
		if a.On {
			st.plannerAlarms[s.h] += name + "\n"
		}
		st.logf(string(s.h.id), "%s", alarmText(ha.Alarm{Kind: ha.AlarmKind(a.Kind), Guest: a.ID, On: a.On, Text: a.Text}))
	case scheduler.RecoveryExplanation:
		st.verdictCounts[ha.LeaseVerdict(a.Kind)]++
		st.logf(string(s.h.id), "%s: %s: %s", a.ID, a.Kind, a.Text)
	}
}

// alarm returns the first alarm of a guest on this node, or of the node itself if id is empty.
func (s *plannerDriver) alarm(id ha.GuestID) string {
	if s == nil || len(s.alarms[id]) == 0 {
		return ""
	}
	return string(s.alarms[id][0])
}

func (s *plannerDriver) onAlarm(a ha.Alarm) {
	list := slices.DeleteFunc(s.alarms[a.Guest], func(k ha.AlarmKind) bool { return k == a.Kind })
	if a.On {
		list = append(list, a.Kind)
	}
	s.alarms[a.Guest] = list
}
