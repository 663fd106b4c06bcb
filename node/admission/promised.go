package admission

import "time"

// Reservation is disk space on a node that is set aside for an incoming migration or a disk being
// created. Memory needs no reservation: a migrating guest is a protected guest of the peer, so it
// is already counted.
type Promise struct {
	Bytes  int64
	Taken  int64         // bytes already written
	Silent time.Duration // how long the holder has been unreachable; 0 for this node
}

// reservationTimeout is how long a reservation outlives the last contact with its holder. The
// holder has aborted its migration long before, and reports that when it returns.
const promiseBound = 10 * time.Minute

// ReservedBytes returns how much of the free space the unexpired reservations still claim.
func Promised(list []Promise) (bytes int64) {
	for _, p := range list {
		if p.Silent < promiseBound {
			bytes += max(p.Bytes-p.Taken, 0)
		}
	}
	return bytes
}
