package ha

import (
	"fmt"
	"math"
	"time"
)

// Time is a reading of the local CLOCK_BOOTTIME in nanoseconds. Readings from different hosts are
// never compared.
type Time int64

// Forever is the deadline of a guest that needs no lease.
const Forever Time = math.MaxInt64

// LeaseTiming holds the protocol's durations. Both nodes and the witness must use the same values,
// because each of them computes from its own values when another's lease has expired. The letters
// L, D, q and r are the terms of the formula in LeaseExpiryWait.
type LeaseTiming struct {
	Lease            time.Duration // default lease length (L), counted from the sending of the heartbeat
	MaxGuestStopTime time.Duration // the longest that the guard takes to stop a guest after its deadline (D)
	Tick             time.Duration // the longest regular interval between Tick events (q)
	Heartbeat        time.Duration // interval between heartbeats
	StartupPeerWait  time.Duration // without a witness: how long a starting node waits for its peer
	DriftPPM         int64         // the largest error of any clock's rate, in parts per million (r)
}

// DefaultLeaseTiming returns the timing used in production.
func DefaultLeaseTiming() LeaseTiming {
	return LeaseTiming{
		Lease:            2 * time.Second,
		MaxGuestStopTime: 300 * time.Millisecond,
		Tick:             100 * time.Millisecond,
		Heartbeat:        200 * time.Millisecond,
		StartupPeerWait:  10 * time.Second,
		DriftPPM:         1000,
	}
}

// LeaseExpiryWait returns how long the standby node or the witness must wait after it last renewed
// a lease before it may allow a failover. The wait is (L+D)(1+r)/(1-r)+q, rounded up to a
// millisecond, for lease length L, the guard's time to stop a guest D, clock drift r and tick
// interval q.
func (t LeaseTiming) LeaseExpiryWait() time.Duration {
	maxRun := int64(t.Lease + t.MaxGuestStopTime)
	up, down := 1_000_000+t.DriftPPM, 1_000_000-t.DriftPPM
	scaled := (maxRun/1000*up + down - 1) / down * 1000
	w := time.Duration(scaled) + t.Tick
	return (w + time.Millisecond - 1).Truncate(time.Millisecond)
}

// validate fails if the protocol cannot work with these values.
func (t LeaseTiming) validate() error {
	switch {
	case t.Lease <= 0 || t.MaxGuestStopTime <= 0 || t.Tick <= 0 || t.Heartbeat <= 0 || t.StartupPeerWait < 0:
		return fmt.Errorf("ha timing: every duration must be positive: %+v", t)
	case t.Lease > time.Hour || t.MaxGuestStopTime > time.Hour:
		return fmt.Errorf("ha timing: a lease of %v or a stop time of %v exceeds one hour", t.Lease, t.MaxGuestStopTime)
	case t.DriftPPM < 0 || t.DriftPPM > 100_000:
		return fmt.Errorf("ha timing: a clock drift of %d ppm is outside 0..100000", t.DriftPPM)
	case t.Heartbeat*3 > t.Lease:
		return fmt.Errorf("ha timing: a heartbeat interval of %v allows fewer than three renewals in a lease of %v", t.Heartbeat, t.Lease)
	}
	return nil
}

func formatAge(now, since Time) string {
	if age := time.Duration(now - since); age >= 10*time.Minute {
		return age.Truncate(time.Second).String()
	}
	return fmt.Sprintf("%.1f s", float64(now-since)/1e9)
}
