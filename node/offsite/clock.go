package offsite

import (
	"time"

	"vmctl/vm/boottime"
)

// Clock is one reading of the receiver's clocks.
type Clock struct {
	Wall   time.Time
	Boot   string
	Uptime time.Duration
}

// ReadClock reads this host's clocks.
func ReadClock() Clock {
	return Clock{Wall: time.Now().Round(0), Boot: (boottime.Boot{}).ID(), Uptime: time.Duration(boottime.NowNS())}
}

// steadyStamp dates an arrival on a time scale that never runs faster than real time, whatever is done to the wall clock.
// Each stamp continues from the one before. The scale stands still while the host is off.
type steadyStamp struct {
	Time   time.Time     `json:"time"`
	Boot   string        `json:"boot"`
	Uptime time.Duration `json:"uptime"`
}

// steadyTime believes the date of a point that 0.4.0 has received.
func (r Receipt) steadyTime() time.Time {
	if r.Steady == nil {
		return r.Received
	}
	return r.Steady.Time
}

// steadyTimeAt continues the receipt's time scale to a later reading.
func (r Receipt) steadyTimeAt(now Clock) time.Time {
	switch {
	case r.Received.IsZero():
		return now.Wall
	case r.Steady != nil && r.Steady.Boot == now.Boot:
		return r.Steady.Time.Add(max(0, now.Uptime-r.Steady.Uptime))
	}
	return r.steadyTime().Add(min(now.Uptime, now.Wall.Sub(r.Received).Abs()))
}

// nextStamp returns the stamp of the arrival that follows this one.
func (r Receipt) nextStamp(now Clock) *steadyStamp {
	return &steadyStamp{Time: r.steadyTimeAt(now), Boot: now.Boot, Uptime: now.Uptime}
}
