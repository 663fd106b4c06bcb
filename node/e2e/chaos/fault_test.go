//go:build long

package chaos

import (
	"fmt"
	"math/rand/v2"
	"time"
)

// fault is one scheduled failure.
type fault struct {
	kind     string
	host     string        // o (current owner), s (standby) or w (witness); resolved to a, b or w on injection
	gap      time.Duration // delay after the start of the previous fault
	duration time.Duration // time until the fault is ended
}

func (f fault) String() string {
	return fmt.Sprintf("%s on %s, ended after %v", f.kind, f.host, f.duration.Round(time.Millisecond))
}

// faultKind is a kind of fault. Each letter in targets is a role: o (owner), s (standby) or
// w (witness). A fault hits the role of a randomly chosen letter, so repeating a letter makes that
// role more likely.
type faultKind struct {
	name        string
	weight      int
	targets     string
	maxDuration time.Duration // the minimum is a tenth of this
}

// hostFaults are the faults of TestChaos.
var hostFaults = []faultKind{
	{"kill-agent", 3, "oos", 6 * time.Second},
	{"stop-agent", 3, "oos", 6 * time.Second},
	{"restart-agent", 2, "oos", time.Second},
	{"kill-guard", 1, "oooos", 0},
	// Only the guard enforces a lease, so a guard that is suspended for longer than the failover
	// safety margin must not coincide with a partition. See isExclusive.
	{"stop-guard", 1, "oooos", 3 * time.Second},
	{"kill-qemu", 1, "oooos", 0},
	{"stop-qemu", 2, "oooos", 5 * time.Second},
	{"kill-witness", 1, "w", 6 * time.Second},
	{"stop-witness", 1, "w", 6 * time.Second},
	{"power-cut", 4, "oos", 8 * time.Second},
	{"power-cut", 1, "w", 6 * time.Second},
	{"cable-cut", 3, "oosw", 6 * time.Second},
	{"drop-from-peer", 2, "oos", 6 * time.Second},
	{"drop-from-witness", 1, "oos", 6 * time.Second},
	{"slow-link", 2, "oos", 6 * time.Second},
	{"full-disk", 2, "oos", 5 * time.Second},
	{"full-disk", 1, "w", 5 * time.Second},
	{"full-ram", 2, "oos", 5 * time.Second},
	{"pause", 1, "os", 4 * time.Second},
	{"stop", 1, "os", 2 * time.Second},
	{"maintenance", 2, "oos", 6 * time.Second},
}

// componentFaults are the faults of TestComponentChaos. Most of them last for long enough that vmctl
// acts.
var componentFaults = []faultKind{
	{"uplink-cut", 4, "oos", 16 * time.Second},
	{"direct-cable-cut", 3, "o", 10 * time.Second},
	{"disk-errors", 3, "oos", 6 * time.Second},
	{"disk-read-only", 1, "oos", 6 * time.Second},
	{"disk-vanished", 1, "oos", 6 * time.Second},
	{"disk-hang", 3, "oos", 16 * time.Second},
	{"power-cut", 2, "oos", 8 * time.Second},
	{"kill-agent", 1, "oos", 6 * time.Second},
	{"kill-witness", 1, "w", 6 * time.Second},
}

// sharedStorageFaults are the faults of TestSharedStorageChaos.
var sharedStorageFaults = []faultKind{
	{"storage-cut", 4, "oos", 25 * time.Second},
	{"uplink-cut", 3, "oos", 25 * time.Second},
	{"direct-cable-cut", 1, "o", 10 * time.Second},
	{"power-cut", 3, "oos", 8 * time.Second},
	{"kill-agent", 2, "oos", 6 * time.Second},
	{"kill-qemu", 1, "o", 0},
	{"kill-witness", 1, "w", 6 * time.Second},
	{"migration", 3, "o", 0},
}

// isExclusive reports whether a fault of this kind must be alone in its batch, because vmctl does
// not claim to tolerate it in combination with other faults.
func isExclusive(kind string) bool { return kind == "stop-guard" }

// maxGap is the longest time between the starts of two consecutive faults.
const maxGap = 4 * time.Second

// schedule generates random faults from a seed.
type schedule struct {
	*rand.Rand
	kinds              []faultKind
	minBatch, maxBatch int
}

func newSchedule(seed uint64, kinds []faultKind, minBatch, maxBatch int) schedule {
	return schedule{rand.New(rand.NewPCG(seed, 1)), kinds, minBatch, maxBatch}
}

func (s schedule) next() fault {
	total := 0
	for _, k := range s.kinds {
		total += k.weight
	}
	draw := s.IntN(total)
	for _, k := range s.kinds {
		if draw -= k.weight; draw >= 0 {
			continue
		}
		at := s.IntN(len(k.targets))
		f := fault{kind: k.name, host: k.targets[at : at+1], gap: time.Duration(s.Int64N(int64(maxGap)))}
		if k.maxDuration > 0 {
			f.duration = k.maxDuration/10 + time.Duration(s.Int64N(int64(k.maxDuration)*9/10))
		}
		return f
	}
	return fault{}
}

// batch returns up to n faults that are injected and then healed together.
func (s schedule) batch(n int) (faults []fault) {
	for range min(n, s.minBatch+s.IntN(s.maxBatch-s.minBatch+1)) {
		f := s.next()
		if isExclusive(f.kind) && len(faults) > 0 {
			break
		}
		faults = append(faults, f)
		if isExclusive(f.kind) {
			break
		}
	}
	return faults
}
