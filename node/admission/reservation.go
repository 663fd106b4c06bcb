package admission

import "time"

// DiskReservation is disk space on a node that is set aside for an incoming migration or a disk being
// created. Memory needs no reservation: a migrating guest is a protected guest of its source, so it
// is already counted.
type DiskReservation struct {
	Bytes       int64
	Used        int64         // bytes already written
	Unreachable time.Duration // how long the node that made the reservation has been unreachable; 0 for this node
}

// reservationTimeout is how long disk space stays reserved for an incoming migration after its
// source node has become unreachable. By then the source has long since aborted the migration.
const reservationTimeout = 10 * time.Minute

// ReservedBytes returns how much of the free space the unexpired reservations still claim.
func ReservedBytes(reservations []DiskReservation) (bytes int64) {
	for _, p := range reservations {
		if p.Unreachable < reservationTimeout {
			bytes += max(p.Bytes-p.Used, 0)
		}
	}
	return bytes
}
