package availability

import (
	"cmp"
	"slices"
)

// maxSlip is by how many seconds a host's clock and its boot clock may part between two watches, without having been set.
const maxSlip = 5

// WasClockSetBefore reports whether the host's clock was set between the watch's end and a later reading of both clocks.
func (w Watch) WasClockSetBefore(now, uptime int64) bool { return !isSlip(w.stepBefore(now, uptime)) }

func (w Watch) stepBefore(now, uptime int64) int64 { return (now - w.Until) - (uptime - w.UntilUptime) }

// era holds the watches of one boot between two steps of the host's clock, in order.
type era []*Watch

// stepTo returns by how much the clock was set between an era and a later watch.
func (e era) stepTo(next *Watch) int64 { return e[len(e)-1].stepBefore(next.From, next.FromUptime) }

// isCredible is false if all hosts that could be compared had another time.
func (e era) isCredible() bool {
	isConfirmed := slices.ContainsFunc(e, func(w *Watch) bool { return w.IsConfirmed })
	isDisputed := slices.ContainsFunc(e, func(w *Watch) bool { return w.IsDisputed })
	return isConfirmed || !isDisputed
}

func erasOf(boot []*Watch) (eras []era) {
	slices.SortFunc(boot, func(a, b *Watch) int {
		return cmp.Or(cmp.Compare(a.FromUptime, b.FromUptime), cmp.Compare(a.UntilUptime, b.UntilUptime))
	})

	for _, w := range boot {
		last := len(eras) - 1
		if last >= 0 && isSlip(eras[last].stepTo(w)) {
			eras[last] = append(eras[last], w)
		} else {
			eras = append(eras, era{w})
		}
	}
	return eras
}

func isSlip(seconds int64) bool { return -maxSlip <= seconds && seconds <= maxSlip }

// correctBoot adds to shifts what dates the watches of one boot by its last credible clock. It leaves out those that come later.
func correctBoot(boot []*Watch, shifts map[uint64]int64) {
	eras := erasOf(boot)
	if boot[len(boot)-1].IsEndedByStep { // the time that the clock was set to is not known
		return
	}
	for len(eras) > 0 && !eras[len(eras)-1].isCredible() {
		eras = eras[:len(eras)-1]
	}

	var shift int64
	for i, e := range slices.Backward(eras) {
		if i+1 < len(eras) {
			shift += e.stepTo(eras[i+1][0])
		}
		if isSlip(shift) { // the clock was set wrong and right again
			shift = 0
		}
		for _, w := range e {
			shifts[w.ID] = shift
		}
	}
}

// withCorrectedTimes returns the facts with their watches and changes dated by the right clock, and without those that cannot be dated.
func withCorrectedTimes(facts Facts) Facts {
	boots, shifts := map[[2]string][]*Watch{}, map[uint64]int64{}
	longest := indexWatches(facts.Watches).byID
	for id, w := range longest {
		if w.UntilUptime == 0 { // there is nothing to compare its clock with
			shifts[id] = 0
			continue
		}
		key := [2]string{w.Node, w.Boot}
		boots[key] = append(boots[key], w)
	}
	for _, boot := range boots {
		correctBoot(boot, shifts)
	}

	facts.Watches = nil
	for id, shift := range shifts {
		w := *longest[id]
		w.From += shift
		w.Until += shift
		facts.Watches = append(facts.Watches, w)
	}

	facts.Changes = slices.Clone(facts.Changes)
	for i := range facts.Changes {
		facts.Changes[i].Time += shifts[facts.Changes[i].Watch]
	}
	return facts
}
