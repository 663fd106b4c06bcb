package dr

import (
	"errors"
	"time"

	"vmctl/node/offsite"
	"vmctl/snapshot/repository"
)

const (
	minShortagePause = 5 * time.Minute
	maxShortagePause = 6 * time.Hour
)

// shortage remembers that a point did not fit. Another attempt would carry the same data over the line, only to discard it.
type shortage struct {
	err   error
	room  int64
	since time.Time
	pause time.Duration // ends, because the guest may have freed the data
}

// refusal repeats the error until there is clearly more room, or the pause has passed.
func (s *shortage) refusal(room func() int64) error {
	if s.err == nil || time.Since(s.since) > s.pause || room() > s.room+s.room/8+1<<20 {
		return nil
	}
	return s.err
}

func (s *shortage) note(result error, room func() int64) {
	if errors.Is(result, repository.ErrFull) {
		*s = shortage{result, room(), time.Now(), min(max(2*s.pause, minShortagePause), maxShortagePause)}
	} else if !errors.Is(result, offsite.ErrDisconnected) {
		*s = shortage{}
	} else {
		s.err = nil // the attempt continues
	}
}
