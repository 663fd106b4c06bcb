package guard

import (
	"math"

	"golang.org/x/sys/unix"
)

// NoLeaseDeadline is the deadline of a guest that needs no lease.
const NoLeaseDeadline int64 = math.MaxInt64

// timerFD is a CLOCK_BOOTTIME timerfd that takes absolute times.
type timerFD struct{ fd int }

func newTimerFD() (timerFD, error) {
	fd, err := unix.TimerfdCreate(unix.CLOCK_BOOTTIME, unix.TFD_CLOEXEC|unix.TFD_NONBLOCK)
	return timerFD{fd}, err
}

// set arms the timer to fire at the absolute time at and then every interval ns. NoLeaseDeadline disarms
// the timer.
func (a timerFD) set(at, interval int64) error {
	var spec unix.ItimerSpec
	if at != NoLeaseDeadline {
		spec.Value = unix.NsecToTimespec(max(at, 1)) // zero would disarm
		spec.Interval = unix.NsecToTimespec(interval)
	}
	return unix.TimerfdSettime(a.fd, unix.TFD_TIMER_ABSTIME, &spec, nil)
}

// clear consumes the expiration so that epoll stops reporting it.
func (a timerFD) clear() {
	var count [8]byte
	_, _ = unix.Read(a.fd, count[:]) // EAGAIN if the timer was re-armed
}
