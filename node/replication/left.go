package replication

import (
	"errors"
	"os"
	"time"

	"vmctl/node/records"
)

// Left notes that the guest, which stands still or is off, was given away: the new
// owner goes on with these disks, which can become its replica where they are. If this
// is a replica's place by now, the new owner was faster.
func (s *Side) Left(at records.Moment) {
	err := s.Flush()
	if err == nil {
		err = s.guest.WritePlace(func(p *records.Place) {
			if p.Epoch == at.Epoch {
				p.Left, p.LeftAt = &at, time.Now()
			}
		})
	}
	if err != nil {
		s.guest.Log.Warn("cannot store that the guest was handed over; this node will keep an extra copy of its disks", "error", err)
	}
}

// Stays takes Left back: the guest was not given away.
func (s *Side) Stays() error {
	if s.guest.Now().Place.Left == nil {
		return nil
	}
	return s.guest.WritePlace(func(p *records.Place) { p.Left = nil })
}

// Flush makes what the guest has written durable, as a moment's disks are.
func (s *Side) Flush() (err error) {
	for _, d := range s.guest.Spec().Disks {
		file, openErr := os.Open(s.guest.Disk(d).Path)
		if openErr != nil {
			err = errors.Join(err, openErr)
			continue
		}
		err = errors.Join(err, file.Sync(), file.Close())
	}
	return err
}
