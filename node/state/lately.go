package state

import (
	"sync"
	"time"

	"vmctl/vm"
)

const (
	// disksFor is how long what QEMU has said of its disks is good for a scrape: at Prometheus' usual 15 s it is
	// asked each time. That long it is also taken not to hang.
	disksFor = 14 * time.Second
	// runsFor bounds how long a change could go unseen whose event was missed.
	runsFor = time.Minute
)

// Lately is what was heard of a QEMU, which spares asking it and its guard for every scrape.
type Lately struct {
	mu            sync.Mutex
	disks         *vm.UsageDisks
	runs, changed time.Time
}

// Answered notes what QEMU has said of its disks; nil: it does not answer. An older answer does not
// replace a newer one: a counter that falls is taken to have begun anew.
func (l *Lately) Answered(disks *vm.UsageDisks) {
	l.mu.Lock()
	defer l.mu.Unlock()
	if disks == nil || l.disks == nil || disks.Asked.After(l.disks.Asked) {
		l.disks = disks
	}
}

// Disks is that; nil: QEMU has to be asked.
func (l *Lately) Disks(now time.Time) *vm.UsageDisks {
	l.mu.Lock()
	defer l.mu.Unlock()
	if l.disks == nil || now.Sub(l.disks.Asked) >= disksFor {
		return nil
	}
	return l.disks
}

// Ran notes that the guest ran when QEMU was asked then.
func (l *Lately) Ran(asked time.Time) { l.note(&l.runs, asked) }

// Changed notes that the guest does something else.
func (l *Lately) Changed(now time.Time) { l.note(&l.changed, now) }

func (l *Lately) note(what *time.Time, at time.Time) {
	l.mu.Lock()
	defer l.mu.Unlock()
	*what = at
}

// Runs says whether the guest is known to run; false: it has to be asked.
func (l *Lately) Runs(now time.Time) bool {
	answers := l.Disks(now) != nil
	l.mu.Lock()
	defer l.mu.Unlock()
	return answers && l.runs.After(l.changed) && now.Sub(l.runs) < runsFor
}
