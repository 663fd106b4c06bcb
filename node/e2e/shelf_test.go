package e2e

import (
	"errors"
	"flag"
	"strconv"
	"sync"
	"testing"
	"time"

	"vmctl/node/e2e/lab"
)

// Creating a lab and booting its guest takes longer than most tests, so labs rather than CPUs are
// the bottleneck. Tests that leave a lab clean and do not depend on its history therefore pass it
// on.

// labKind describes how a lab and its guest are set up. Only tests with the same *labKind share a
// lab.
type kind struct {
	prepare func(*lab.Lab) error // runs before the hosts start
	flags   []string             // flags for `vmctl vm create`
	load    int64                // bytes of extra data on the guest's disk
}

var (
	// resumeLab has a guest that fails over with its memory, and hosts whose disks can be filled
	// and whose QEMU can be switched.
	resumed = &kind{prepare: changeable, flags: []string{"--protection", "resume"}}
	// restartLab has a guest that fails over by booting on the peer.
	restarted = &kind{prepare: plain, flags: []string{"--protection", "restart"}}
	// filledDiskLab has a guest with enough data for a throttled resync to take half a minute.
	laden = &kind{prepare: plain, flags: []string{"--protection", "restart"}, load: 32 << 20}
)

func plain(*lab.Lab) error { return nil }

// prepareFaults gives the hosts disks and RAM directories small enough for a test to fill, and
// gives both nodes a switchable QEMU.
func changeable(l *lab.Lab) error {
	for _, h := range l.Hosts() {
		if err := h.SmallDisk(512 << 20); err != nil {
			return err
		}
	}
	return errors.Join(l.A.HugeRAM(1<<30), l.B.HugeRAM(1<<30), l.A.ChangeableQEMU(), l.B.ChangeableQEMU())
}

// labPool hands out labs to tests, at most -parallel at a time.
type shelf struct {
	mu      sync.Mutex
	room    int // how many more labs may be created
	expect  int // tests yet to queue; no lab is granted before they have
	waiting []*waiter
	made    map[*kind]int
}

// waiter is a test that is waiting for a lab.
type waiter struct {
	kind *kind
	last bool        // the test destroys the lab
	lab  chan *bench // receives nil if the test must create the lab
}

var shared shelf

// init takes the pool's capacity from -parallel and then raises that flag, so that all tests start
// at once and wait for their labs.
func (s *shelf) open() error {
	n, err := strconv.Atoi(flag.Lookup("test.parallel").Value.String())
	s.room, s.made = n, map[*kind]int{}
	return errors.Join(err, flag.Set("test.parallel", "1000"))
}

// acquire marks the test as parallel and waits for a lab. It returns nil if the test must create
// the lab. The test owns the lab or its slot until it calls handOver or freeSlot.
func (s *shelf) take(t *testing.T, k *kind, last bool) *bench {
	t.Helper()
	s.mu.Lock()
	s.expect++
	s.mu.Unlock()
	t.Parallel()
	w := &waiter{kind: k, last: last, lab: make(chan *bench, 1)}
	began := time.Now()
	s.mu.Lock()
	s.expect--
	s.waiting = append(s.waiting, w)
	s.grant()
	s.mu.Unlock()
	b := <-w.lab
	t.Logf("waited %v for its lab", time.Since(began).Round(time.Second))
	return b
}

// handOver passes b, unless it is nil, to a test waiting for that kind of lab, and reports whether
// there was such a test.
func (s *shelf) give(k *kind, b *bench) bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	if i := s.next(k); i >= 0 && b != nil {
		s.remove(i).lab <- b
		return true
	}
	return false
}

// freeSlot records that a lab was destroyed, so that another may be created.
func (s *shelf) gone(k *kind) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.room++
	s.made[k]--
	s.grant()
}

// grant lets waiting tests create labs while slots are free. The caller must hold s.mu.
func (s *shelf) grant() {
	for s.expect == 0 && s.room > 0 && len(s.waiting) > 0 {
		k := s.neediest()
		s.room--
		s.made[k]++
		s.remove(s.next(k)).lab <- nil
	}
}

// nextKind returns the kind of lab to create next. It prefers the kind with the fewest labs,
// because kinds that have a lab make progress anyway, and then the kind with the most waiters.
func (s *shelf) neediest() *kind {
	count := map[*kind]int{}
	for _, w := range s.waiting {
		count[w.kind]++
	}
	best := s.waiting[0].kind
	for _, w := range s.waiting {
		if k := w.kind; s.made[k] < s.made[best] || s.made[k] == s.made[best] && count[k] > count[best] {
			best = k
		}
	}
	return best
}

// nextWaiter returns the index of the waiter that gets the next lab of a kind, or -1. Tests that
// destroy the lab come last.
func (s *shelf) next(k *kind) int {
	found := -1
	for i, w := range s.waiting {
		if w.kind == k && (found < 0 || s.waiting[found].last && !w.last) {
			found = i
		}
	}
	return found
}

func (s *shelf) remove(i int) *waiter {
	w := s.waiting[i]
	s.waiting = append(s.waiting[:i], s.waiting[i+1:]...)
	return w
}
