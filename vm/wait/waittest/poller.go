package waittest

import (
	"testing"
	"time"
)

// Poller checks a condition at once and then after every Interval. It fails the test if a check that
// ends after Timeout has still not succeeded.
type Poller struct{ Interval, Timeout time.Duration }

// Until waits until done returns true. The failure names what was awaited.
func (p Poller) Until(t testing.TB, what string, done func() bool) {
	t.Helper()
	if !p.poll(done) {
		t.Fatalf("timed out after %v waiting for: %s", p.Timeout, what)
	}
}

// UntilNil waits until check returns nil. The failure shows the last error.
func (p Poller) UntilNil(t testing.TB, check func() error) {
	t.Helper()
	var err error
	if !p.poll(func() bool { err = check(); return err == nil }) {
		t.Fatalf("timed out after %v: %v", p.Timeout, err)
	}
}

func (p Poller) poll(done func() bool) bool {
	for deadline := time.Now().Add(p.Timeout); !done(); time.Sleep(p.Interval) {
		if time.Now().After(deadline) {
			return false
		}
	}
	return true
}
