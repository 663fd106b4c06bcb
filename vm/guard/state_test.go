package guard

import (
	"errors"
	"testing"
)

func TestLease(t *testing.T) {
	const now = 1000
	for _, c := range []struct {
		name     string
		start    int64
		epoch    uint64
		deadline int64
		want     error
		then     int64
	}{
		{"later", 1500, 7, 2000, nil, 2000},
		{"earlier is kept out", 1500, 7, 1200, nil, 1500},
		{"same", 1500, 7, 1500, nil, 1500},
		{"after expiry", 900, 7, 1001, nil, 1001},
		{"from Forever to a lease", NoLeaseDeadline, 7, 1200, nil, 1200},
		{"from a lease to Forever", 1500, 7, NoLeaseDeadline, nil, NoLeaseDeadline},
		{"at now", 1500, 7, now, ErrPastDeadline, 1500},
		{"past, from Forever", NoLeaseDeadline, 7, 999, ErrPastDeadline, NoLeaseDeadline},
		{"stale", 1500, 6, 2000, errStaleEpoch, 1500},
		{"unknown", 1500, 8, 2000, errUnknownEpoch, 1500},
		{"stale and past", 1500, 6, 1, errStaleEpoch, 1500},
	} {
		l := lease{epoch: 7, deadline: c.start}
		if err := l.renew(now, c.epoch, c.deadline); !errors.Is(err, c.want) || l.deadline != c.then || l.epoch != 7 {
			t.Errorf("%s: %v, %+v; want %v, deadline %d", c.name, err, l, c.want, c.then)
		}
	}
	l := lease{deadline: now}
	for at, want := range map[int64]bool{now - 1: false, now: true, now + 1: true} {
		if l.isExpired(at) != want {
			t.Errorf("deadline %d: expired(%d) is %v", now, at, !want)
		}
	}
	if l.deadline = NoLeaseDeadline; l.isExpired(NoLeaseDeadline) {
		t.Error("Forever expires")
	}
}

func TestClaim(t *testing.T) {
	for _, c := range []struct {
		standby  bool
		epoch    uint64
		deadline int64
		want     error
	}{
		{true, 8, 2000, nil}, {true, 7, 2000, nil},
		{true, 6, 2000, errStaleEpoch}, {true, 8, 1000, ErrPastDeadline}, {false, 8, 2000, errNotStandby},
	} {
		l := lease{epoch: 7, deadline: NoLeaseDeadline, standby: c.standby}
		err := l.claim(1000, c.epoch, c.deadline)
		if !errors.Is(err, c.want) {
			t.Errorf("%+v: %v", c, err)
		}
		if err == nil && (l.standby || l.epoch != c.epoch || l.deadline != c.deadline) {
			t.Errorf("%+v: %+v", c, l)
		}
		if err != nil && (l.epoch != 7 || l.deadline != NoLeaseDeadline) {
			t.Errorf("a refused claim changed the lease: %+v", l)
		}
	}
}

// Once a `cont` has been requested, its pause is reported as aborted, and no new pause begins until
// the `cont` completes.
func TestPauses(t *testing.T) {
	p := newPauseTracker()
	must := func(what string, ok bool) {
		t.Helper()
		if !ok {
			t.Errorf("%s: %+v", what, p)
		}
	}
	must("nothing is due", p.due == NoLeaseDeadline && !p.expire(NoLeaseDeadline))
	must("id 0", errors.Is(p.begin(0, 0, 5, 1), errMalformed))
	must("bound 0", errors.Is(p.begin(0, 1, 0, 1), errMalformed))
	must("bound too long", errors.Is(p.begin(0, 1, int64(maxPause)+1, 1), errMalformed))
	must("begin", p.begin(100, 1, 50, 1) == nil && p.due == 150)
	must("in time", !p.expire(149))
	must("not another's", !p.drop(2))
	must("bound passed", p.expire(150) && p.aborted && p.wantResume())
	must("looked at again later", p.due > 150+50 && !p.expire(151) && p.expire(p.due))
	must("one after the other", !p.wantResume())
	aborted, err := p.end(1)
	must("ended", aborted && err == nil && p.due == NoLeaseDeadline)
	must("busy", errors.Is(p.begin(200, 2, 50, 1), errPauseBusy))
	must("again", p.resumeDone() && p.resuming)
	must("still busy", errors.Is(p.begin(200, 2, 50, 1), errPauseBusy))
	must("done", !p.resumeDone())
	must("used", errors.Is(p.begin(200, 1, 50, 1), errPauseUsed))
	must("next", p.begin(200, 2, 50, 1) == nil)
	must("owner gone", p.drop(1) && !p.open)
	must("owner gone only once", !p.drop(1))
	aborted, err = p.end(2)
	must("ended by the guard", aborted && err == nil)

	for id := uint64(3); id < 200; id++ {
		if p.begin(0, id, 1, 1) != nil || !p.drop(1) {
			t.Fatalf("pause %d: %+v", id, p)
		}
	}
	_, err = p.end(3)
	must("forgotten", errors.Is(err, errPauseUnknown))
	aborted, err = p.end(199 - 63)
	must("remembered", aborted && err == nil)
}

// If a pause times out and its client then disconnects, the pause is recorded as aborted only once.
// The guard still resumes the guest again, because the client may have stopped it after the
// timeout.
func TestDropAfterPauseTimeout(t *testing.T) {
	p := newPauseTracker()
	if p.begin(0, 1, 10, 1) != nil || !p.expire(10) || !p.drop(1) || p.numAborted != 1 {
		t.Errorf("%+v", p)
	}
}
