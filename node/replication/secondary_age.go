package replication

import (
	"slices"
	"sync"
	"time"
)

// ageEstimator measures the age of checkpoints without comparing the clocks of two hosts, either of
// which may be wrong. A checkpoint's stamp is the owner's wall clock in nanoseconds.
type ageEstimator struct {
	mu       sync.Mutex
	watching bool
	last     int64
	lags     []int64 // local CLOCK_BOOTTIME at arrival minus the owner's timestamp, for recent checkpoints
}

// lagWindow is the number of recent checkpoints for which the arrival time is compared with the
// owner's timestamp. The smallest difference approximates the offset between the two hosts' clocks.
const lagWindow = 16

// observe records the owner's timestamp of the replica's newest checkpoint. stamp is 0 if there is
// no checkpoint.
func (s *ageEstimator) observe(stamp, boottime int64) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.watching && stamp != s.last && stamp != 0 { // skip the first checkpoint seen, which may have arrived long ago
		s.lags = append(s.lags[max(0, len(s.lags)+1-lagWindow):], boottime-stamp)
	}
	s.watching, s.last = true, stamp
}

// age returns how long ago a checkpoint was captured. If this agent saw no checkpoint arrive,
// it has to rely on the wall clocks.
func (s *ageEstimator) age(stamp, boottime int64, wall time.Time) time.Duration {
	s.observe(stamp, boottime)
	s.mu.Lock()
	defer s.mu.Unlock()
	if len(s.lags) == 0 {
		return max(0, wall.Sub(time.Unix(0, stamp)))
	}
	return time.Duration(max(0, boottime-stamp-slices.Min(s.lags)))
}
