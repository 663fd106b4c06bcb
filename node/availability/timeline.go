package availability

import (
	"cmp"
	"math"
	"slices"
	"sort"
)

// interval excludes its end.
type interval struct{ from, until int64 }

func (i interval) within(limits interval) interval {
	from := max(i.from, limits.from)
	return interval{from, max(from, min(i.until, limits.until))}
}

func (i interval) contains(second int64) bool { return i.from <= second && second < i.until }

func (i interval) seconds() int64 { return i.until - i.from }

// span is what one host says about a guest for an interval.
type span struct {
	interval
	state State
	epoch uint64
	watch *Watch
	// next is the state that has ended the span: Unknown if that change is missing, and empty if the watch has ended.
	next State
}

// period is an interval that counts as Protected, Unprotected, Planned, Down or Unknown.
type period struct {
	interval
	state State
}

// watches holds the longest form of each watch.
type watches struct {
	byID    map[uint64]*Watch
	watched []interval // in which any host was watching; sorted and disjoint
}

func indexWatches(all []Watch) watches {
	index := watches{byID: map[uint64]*Watch{}}
	for _, w := range all {
		known := index.byID[w.ID]
		if known == nil || w.Extends(*known) {
			index.byID[w.ID] = &w
		}
	}

	byStart := slices.SortedFunc(slices.Values(all), func(a, b Watch) int { return cmp.Compare(a.From, b.From) })
	for _, w := range byStart {
		last := len(index.watched) - 1
		if last >= 0 && w.From <= index.watched[last].until {
			index.watched[last].until = max(index.watched[last].until, w.Until)
		} else {
			index.watched = append(index.watched, interval{w.From, w.Until})
		}
	}
	return index
}

// spansOf converts the changes of one guest, which it sorts.
func (w watches) spansOf(changes []Change) (spans []span) {
	slices.SortFunc(changes, func(a, b Change) int { return cmp.Or(cmp.Compare(a.Watch, b.Watch), cmp.Compare(a.Number, b.Number)) })
	changes = slices.Compact(slices.Clone(changes))

	for i, change := range changes {
		watch := w.byID[change.Watch]
		if watch == nil || change.State == Left {
			continue
		}
		if change.State == Removed { // it ends a gap if the guest's last owner has not seen the removal
			spans = append(spans, span{interval: interval{change.Time, change.Time}, state: Removed, epoch: change.Epoch, watch: watch, next: Removed})
			continue
		}

		s := span{interval: interval{change.Time, watch.Until}, state: change.State, epoch: change.Epoch, watch: watch}
		if change.Time <= watch.Until+1 { // the state of a watch's last look lasts for its second
			s.until = max(s.until, change.Time+1)
		}
		if i+1 < len(changes) && changes[i+1].Watch == change.Watch {
			next := changes[i+1]
			s.until, s.next = next.Time, next.State
			if next.Number != change.Number+1 {
				s.until, s.next = min(s.until, s.from+1), Unknown
			}
		}
		if s.from < s.until {
			spans = append(spans, s)
		}
	}
	return spans
}

// withoutOverlaps returns, in order, the parts of spans that no span with a higher epoch contradicts.
func withoutOverlaps(spans []span) (flat []span) {
	slices.SortStableFunc(spans, func(a, b span) int { return cmp.Compare(a.from, b.from) })

	var open []span
	var now int64
	for len(spans) > 0 || len(open) > 0 {
		if len(open) == 0 {
			now = spans[0].from
		}
		for len(spans) > 0 && spans[0].from <= now {
			open = append(open, spans[0])
			spans = spans[1:]
		}

		part := slices.MaxFunc(open, func(a, b span) int { return cmp.Or(cmp.Compare(a.epoch, b.epoch), cmp.Compare(a.from, b.from)) })
		part.from = now
		if len(spans) > 0 {
			part.until = min(part.until, spans[0].from)
		}
		flat = append(flat, part)

		now = part.until
		open = slices.DeleteFunc(open, func(s span) bool { return s.until <= now })
	}
	return flat
}

// timeline builds the periods of one guest.
type timeline struct {
	watches   watches
	takeovers []Takeover
	periods   []period

	counted    State // what the latest observation has counted as
	hasCrashed bool  // the guest has been stopped since a crash
}

// build covers the time from the guest's creation. A guest that no longer exists ends with its removal, or else its last observation.
func (t *timeline) build(spans []span, created int64, exists bool) []period {
	last := span{interval: interval{until: created}}
	for i, s := range spans {
		if last.until < created && created <= s.from { // a host's clock had fallen behind
			last, t.counted = span{interval: interval{until: created}}, ""
		}
		if s.from > last.until {
			t.fillGap(last, s, isMeantToRun(spans[i:]))
		}
		t.observe(s)
		last = s
	}

	if exists {
		t.add(interval{last.until, math.MaxInt64}, Unknown)
	}
	return t.periods
}

// isMeantToRun judges by the first span that tells.
func isMeantToRun(spans []span) bool {
	i := slices.IndexFunc(spans, func(s span) bool { return s.state != Unknown })
	return i >= 0 && spans[i].state != Stopped && spans[i].state != Removed
}

func (t *timeline) observe(s span) {
	state := t.classify(s.state)
	t.add(s.interval, state)
	if state != Unknown {
		t.counted = state
		t.hasCrashed = s.state == Crashed || (s.state == Stopped && t.hasCrashed)
	}
}

func (t *timeline) classify(state State) State {
	switch state {
	case Protected, Unprotected, Planned, Down:
		return state
	case Crashed:
		return Down
	case Stopped:
		return downIf(t.hasCrashed)
	case Starting:
		return downIf(t.counted == Down || t.counted.IsUp())
	case Arriving:
		return downIf(t.counted == Down)
	}
	return Unknown // also a state of a later release
}

func downIf(isUnplanned bool) State {
	if isUnplanned {
		return Down
	}
	return Planned
}

// maxHandover is the longest time, in seconds, between the looks of two hosts that can belong to one migration.
const maxHandover = 5

// maxWatchLag is how many seconds the known end of a lost host's watch can be before the last contact with that host.
const maxWatchLag = 2

func (t *timeline) fillGap(before, after span, shouldRunAfter bool) {
	gap := interval{before.until, after.from}
	takeover := t.takeoverBetween(before, after)
	cause := takeover.Cause

	switch {
	case before.next == Removed:
		t.counted, t.hasCrashed = "", false
	case before.next == Left && gap.seconds() <= maxHandover:
		t.add(gap, downIf(t.counted == Down || cause == CauseFailure || cause == CauseManual))
	case before.watch != nil && before.next == "" && hasNotRunBetween(before, after, takeover):
		if takeover.LastContact > gap.from+maxWatchLag { // the host has outlived its watch
			unobserved := interval{gap.from, takeover.LastContact}.within(gap)
			t.add(unobserved, Unknown)
			gap.from = unobserved.until
		}
		if before.state != Stopped && !before.watch.IsClosed && shouldRunAfter { // the host's loss ends a planned pause
			t.counted = Down
		}
		t.addWhereWatched(gap, downIf(t.counted != Planned))
	default:
		t.add(gap, Unknown)
	}
}

// takeoverBetween returns the zero value unless the second span's host has taken the guest over from that of the first.
func (t *timeline) takeoverBetween(before, after span) Takeover {
	for _, takeover := range t.takeovers {
		if before.watch != nil && takeover.From == before.watch.Node && takeover.Epoch == after.epoch && after.epoch > before.epoch {
			return takeover
		}
	}
	return Takeover{}
}

// hasNotRunBetween reports whether the guest is known to have been off from the end of a watch, or from a later contact with its
// host, until the next observation.
func hasNotRunBetween(before, after span, takeover Takeover) bool {
	isSameNode := before.watch.Node == after.watch.Node
	switch {
	case before.state == Unknown:
		return false
	case takeover.Cause == CauseFailure && (takeover.LastContact != 0 || !before.watch.IsClosed): // its lease has ended then
		return true
	case before.state.IsUp() && before.watch.IsClosed:
		return false
	case before.state == Stopped: // only an owner could have started it
		return after.epoch == before.epoch || (after.epoch == before.epoch+1 && !isSameNode)
	}
	hasRebooted := isSameNode && before.watch.Boot != after.watch.Boot && after.epoch == before.epoch
	return hasRebooted || takeover.Cause == CauseManual
}

// addWhereWatched leaves those parts of a gap unknown in which no host was watching.
func (t *timeline) addWhereWatched(gap interval, state State) {
	watched := t.watches.watched
	first := sort.Search(len(watched), func(i int) bool { return watched[i].until > gap.from })

	for _, w := range watched[first:] {
		if w.from >= gap.until {
			break
		}
		part := w.within(gap)
		t.add(interval{gap.from, part.from}, Unknown)
		t.add(part, state)
		gap.from = part.until
	}
	t.add(gap, Unknown)
}

func (t *timeline) add(i interval, state State) {
	last := len(t.periods) - 1
	switch {
	case i.from >= i.until:
	case last >= 0 && t.periods[last].state == state && t.periods[last].until == i.from:
		t.periods[last].until = i.until
	default:
		t.periods = append(t.periods, period{i, state})
	}
}
