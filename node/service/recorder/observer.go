package recorder

import (
	"context"
	"math/rand/v2"
	"slices"
	"sync"
	"time"

	"vmctl/node/availability"
	"vmctl/node/guest"
	"vmctl/node/history"
	"vmctl/node/state"
	"vmctl/vm/wait"
)

// maxBreak is the longest time, in seconds, between two looks of one watch. More means that the agent has hung, or the clock was set.
const maxBreak = 5

// observer looks at the guests that this node owns, and stores what has changed. Only its goroutine uses it.
type observer struct {
	service *Service
	archive *history.Archive

	watch  availability.Watch   // the zero value if there is none
	guests map[string]*observed // those that this node owns
	listed []*guest.Guest       // all guests at the last look
	// numbers counts each guest's changes in the watch. It outlasts a guest's time on another node.
	numbers map[string]uint64
}

// observed is what the observer remembers of a guest.
type observed struct {
	guest   *guest.Guest
	last    availability.Change
	machine *state.Machine // the QEMU at the last look
	// restarts counts the automatic restarts up to the last look.
	restarts int
	// waitingSince is when the guest began to wait for its start, or 0.
	waitingSince int64
	arrival      *arrival // nil once the guest has run here
	// hadCrashed is set while the guest stays stopped after a crash that an earlier observer has seen.
	hadCrashed bool
}

func newObserver(s *Service, archive *history.Archive) *observer {
	return &observer{service: s, archive: archive, guests: map[string]*observed{}, numbers: map[string]uint64{}}
}

// run looks at the full seconds of the clock, so that the hosts of a migration see the same instant.
func (o *observer) run(ctx context.Context) {
	defer o.endWatch()
	for wait.Sleep(ctx, time.Until(time.Now().Truncate(availability.Resolution).Add(availability.Resolution))) {
		now := time.Now().Round(availability.Resolution).Unix()
		if now != o.watch.Until {
			o.tick(ctx, now)
		}
	}
}

func (o *observer) tick(ctx context.Context, now int64) {
	uptime := int64(o.service.Boot.Uptime().Seconds())
	if now < o.watch.Until || now > o.watch.Until+maxBreak {
		o.noteStep(now, uptime)
		o.endWatch()
		o.watch = availability.Watch{ID: rand.Uint64() | 1, Node: o.service.Node, Boot: o.service.Boot.ID(), From: now, FromUptime: uptime}
	}

	entries := o.look(ctx, now)
	if ctx.Err() != nil { // an agent that stops lets go of guests that still run
		return
	}
	if len(entries) > 0 && !o.service.noteWrite(o.archive.Append(entries...)) {
		o.endWatch()
		return
	}

	o.watch.Until, o.watch.UntilUptime = now, uptime
	agreeing, differing := o.service.compareClocks(now)
	o.watch.IsConfirmed = o.watch.IsConfirmed || len(agreeing) > 0
	o.watch.IsDisputed = o.watch.IsDisputed || len(differing) > 0
	o.service.advanceWatch(o.service.Node, o.watch)
}

// noteStep marks a watch that ends because the clock was set.
func (o *observer) noteStep(now, uptime int64) {
	if o.watch.ID != 0 && o.watch.WasClockSetBefore(now, uptime) {
		o.watch.IsEndedByStep = true
		o.service.advanceWatch(o.service.Node, o.watch)
	}
}

// maxClockDifference is by how many seconds two hosts' clocks may differ, including the delay of a message, and still agree.
const maxClockDifference = 30

// compareClocks sorts the other nodes that are watching by whether their latest look was at about this host's time.
func (s *Service) compareClocks(now int64) (agreeing, differing []string) {
	for _, watch := range s.watchesInProgress() {
		switch {
		case watch.Node == s.Node:
		case max(now-watch.Until, watch.Until-now) <= maxClockDifference:
			agreeing = append(agreeing, watch.Node)
		default:
			differing = append(differing, watch.Node)
		}
	}
	slices.Sort(differing)
	return agreeing, differing
}

// endWatch makes the next look store every guest's state again.
func (o *observer) endWatch() {
	o.service.endWatch(o.archive, o.service.Node)
	o.watch = availability.Watch{}
	clear(o.numbers)
}

// look returns the entries for all that is new.
func (o *observer) look(ctx context.Context, now int64) (entries []history.Entry) {
	crashed := sync.OnceValue(func() map[string]bool { return o.crashedGuests(ctx) })

	// The removal of a lost host's guest makes this node its owner for less than the time between two looks.
	removed := slices.DeleteFunc(o.listed, func(g *guest.Guest) bool { return !g.IsRemoved() })
	o.listed = o.service.Guests.List()
	for _, g := range slices.Concat(removed, o.listed) {
		if o.guests[g.ID] == nil && g.IsOwner() && isReported(g.Spec()) {
			o.guests[g.ID] = &observed{guest: g, hadCrashed: !g.ShouldRun() && crashed()[g.ID]}
		}
	}

	for uuid, seen := range o.guests {
		current := seen.guest.State()
		entries = append(entries, o.lookAtArrival(seen, &current)...)

		next := o.stateOf(seen, &current, now)
		seen.machine, seen.restarts = current.Machine(), len(current.RestartTimes())
		if o.note(seen, &current, next, now) {
			entries = append(entries, history.Entry{Change: new(seen.last)})
		}
		if next == availability.Left || next == availability.Removed {
			delete(o.guests, uuid)
		}
	}
	return entries
}

// note reports whether a state is worth an entry, and then makes it the guest's last change.
func (o *observer) note(seen *observed, current *state.State, next availability.State, now int64) bool {
	record, last := current.Record(), seen.last
	isSame := last.Watch == o.watch.ID && last.State == next && last.Epoch == current.Epoch() && last.Name == record.Spec.Name
	if isSame && now-last.Time < int64(availability.RestateInterval.Seconds()) {
		return false
	}

	created := record.Created.Unix()
	o.numbers[seen.guest.ID]++
	seen.last = availability.Change{
		Guest: seen.guest.ID, Name: record.Spec.Name, Created: created, Watch: o.watch.ID, Number: o.numbers[seen.guest.ID],
		Time: now, Epoch: current.Epoch(), State: next,
		IsNew: last.Guest == "" && created >= o.watch.From-1 && record.Inherited == nil && seen.arrival == nil,
	}
	return true
}
