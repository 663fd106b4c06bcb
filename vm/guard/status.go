package guard

import (
	"fmt"
	"strconv"
	"strings"
)

// Status is the state of a guard and its guest. Times are CLOCK_BOOTTIME nanoseconds.
type Status struct {
	GuardPID  int
	PID       int    // QEMU's process ID
	StartTime uint64 // QEMU's start time in clock ticks since boot (/proc/PID/stat field 22)
	UUID      string // the guest's UUID
	LaunchID  string // LaunchConfig.ID of this guard

	Epoch    uint64
	Deadline int64
	Standby  bool // QEMU is a standby that has no lease and does not run the guest yet

	Frozen              bool   // the lease has expired and every thread was sent SIGSTOP
	AllThreadsStopped   bool   // frozen, and the kernel confirms that all threads have stopped
	Freezes             uint64 // how often the guest was frozen because its lease expired
	LastFreezeLatencyNS int64  // latency of the last freeze, from the deadline to the last SIGSTOP
	Terminating         bool   // QEMU is being terminated

	OpenPauseID  uint64 // ID of the open checkpoint pause, or 0
	PauseAborted bool   // the guard has aborted that checkpoint pause and resumes the guest itself
	LastPauseID  uint64 // highest pause ID so far; the next must be higher
	Resuming     bool   // the guard is resuming the guest after an aborted pause

	MemoryLocked bool // mlockall succeeded, so swapping cannot delay the guard
	RealTime     bool // SCHED_FIFO was granted, so CPU load cannot delay the guard
}

func (s *Status) append(b []byte) []byte {
	number := func(key string, n uint64) {
		b = append(append(append(b, ' '), key...), '=')
		b = strconv.AppendUint(b, n, 10)
	}
	flag := func(key string, v bool) {
		var n uint64
		if v {
			n = 1
		}
		number(key, n)
	}
	text := func(key, v string) {
		b = append(append(append(append(b, ' '), key...), '='), v...)
	}
	number("guard", uint64(s.GuardPID))
	number("pid", uint64(s.PID))
	number("start", s.StartTime)
	text("uuid", s.UUID)
	text("launch", s.LaunchID)
	number("epoch", s.Epoch)
	number("deadline", uint64(s.Deadline))
	flag("standby", s.Standby)
	flag("frozen", s.Frozen)
	flag("stopped", s.AllThreadsStopped)
	number("freezes", s.Freezes)
	number("freeze-ns", uint64(s.LastFreezeLatencyNS))
	flag("ending", s.Terminating)
	number("pause", s.OpenPauseID)
	flag("pause-ended", s.PauseAborted)
	number("last-pause", s.LastPauseID)
	flag("resuming", s.Resuming)
	flag("locked", s.MemoryLocked)
	flag("realtime", s.RealTime)
	return b
}

// decodeStatus parses KEY=VALUE fields. It ignores unknown keys, which newer guards may send.
func decodeStatus(fields []string) (Status, error) {
	var s Status
	for _, w := range fields {
		key, value, ok := strings.Cut(w, "=")
		if !ok {
			return Status{}, fmt.Errorf("%w: status field %.40q", errMalformed, w)
		}
		if err := s.set(key, value); err != nil {
			return Status{}, fmt.Errorf("%w: status field %.40q", errMalformed, w)
		}
	}
	if s.PID <= 0 || s.GuardPID <= 0 {
		return Status{}, fmt.Errorf("%w: status without process ids", errMalformed)
	}
	return s, nil
}

func (s *Status) set(key, value string) error {
	var err error
	number := func(to *uint64) { *to, err = strconv.ParseUint(value, 10, 64) }
	signed := func(to *int64) { *to, err = strconv.ParseInt(value, 10, 64) }
	pid := func(to *int) {
		var n int64
		n, err = strconv.ParseInt(value, 10, 32)
		*to = int(n)
	}
	flag := func(to *bool) { *to, err = strconv.ParseBool(value) }
	switch key {
	case "guard":
		pid(&s.GuardPID)
	case "pid":
		pid(&s.PID)
	case "start":
		number(&s.StartTime)
	case "uuid":
		s.UUID = value
	case "launch":
		s.LaunchID = value
	case "epoch":
		number(&s.Epoch)
	case "deadline":
		signed(&s.Deadline)
	case "standby":
		flag(&s.Standby)
	case "frozen":
		flag(&s.Frozen)
	case "stopped":
		flag(&s.AllThreadsStopped)
	case "freezes":
		number(&s.Freezes)
	case "freeze-ns":
		signed(&s.LastFreezeLatencyNS)
	case "ending":
		flag(&s.Terminating)
	case "pause":
		number(&s.OpenPauseID)
	case "pause-ended":
		flag(&s.PauseAborted)
	case "last-pause":
		number(&s.LastPauseID)
	case "resuming":
		flag(&s.Resuming)
	case "locked":
		flag(&s.MemoryLocked)
	case "realtime":
		flag(&s.RealTime)
	}
	return err
}
