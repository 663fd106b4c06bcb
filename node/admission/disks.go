package admission

import (
	"fmt"
	"strings"
	"time"

	"vmctl/node/model"
	"vmctl/vm"
	"vmctl/vm/specs"
)

// FreeDiskSpace is a node's free space for guest disks.
type FreeDiskSpace struct {
	Node string
	Free int64 // bytes
	Owed int64 // the bytes that are not counted as free, because guests need them to overwrite shared blocks
}

// shortage explains why Free may be less than what df shows.
func (s FreeDiskSpace) shortage() string {
	text := fmt.Sprintf("%s has only %v free", s.Node, roundSize(s.Free))
	if roundSize(s.Owed) > 0 {
		text += fmt.Sprintf(", beyond the %v that shared blocks may still need", roundSize(s.Owed))
	}
	return text
}

// DiskSpaceDemand pairs a node's free space with the space that a new guest's disks need there.
type DiskSpaceDemand struct {
	FreeDiskSpace
	Required vm.DiskSpaceRequirement
}

// CheckNewDisks rejects a new guest whose initial disk allocation exceeds a host's free space.
// Sparse images that may later outgrow the free space give a single warning that covers all hosts.
func CheckNewDisks(guestName string, needs []DiskSpaceDemand, allowOvercommit bool) (result CheckWarnings, err error) {
	var shortages []string
	fullSize := int64(0)
	for _, n := range needs {
		switch {
		case n.Required.Initial > n.Free:
			text := fmt.Sprintf("create %s: its disks need %v for their data, but %s", guestName, roundSize(n.Required.Initial), n.shortage())
			if !allowOvercommit {
				return result, model.Errorf(model.Unsafe, "%s", text).
					WithHint("Free some space there, or make the disks smaller. With --force it is attempted anyway.")
			}
			result.force(text)
		case n.Required.Full > n.Free:
			shortages = append(shortages, n.shortage())
			fullSize = max(fullSize, n.Required.Full)
		}
	}
	if shortages != nil {
		result.warn(fmt.Sprintf("the disks of %s may grow to %v, but %s. When the space is full, the guest is paused or loses its protection",
			guestName, roundSize(fullSize), strings.Join(shortages, " and ")))
	}
	return result, nil
}

// roundSize rounds a byte count down for display: to GiB from 10 GiB upwards, otherwise to MiB.
func roundSize(bytes int64) specs.Size {
	if size := specs.Size(bytes); size < 10*specs.GiB {
		return roundToMiB(size)
	}
	return specs.Size(bytes) / specs.GiB * specs.GiB
}

// CheckDiskGrowth rejects enlarging a disk by more than a host has free. With allowOvercommit it only
// warns: images allocate space as they are written, so the user may know that the space will not be
// used or will be free in time.
func CheckDiskGrowth(guestName, diskName string, extraBytes int64, spaces []FreeDiskSpace, allowOvercommit bool) (result CheckWarnings, err error) {
	for _, r := range spaces {
		if extraBytes <= r.Free {
			continue
		}
		text := fmt.Sprintf("resize disk %s of %s: the disk may need %v more space, but %s has only %v free",
			diskName, guestName, specs.Size(extraBytes), r.Node, roundToMiB(specs.Size(r.Free)))
		if !allowOvercommit {
			return result, model.Errorf(model.Unsafe, "%s", text).
				WithHint("Free some space. With --force the command works, but when the space is full, the guest is paused or loses its protection.")
		}
		result.force(text)
	}
	return result, nil
}

// CheckDiskRelocation rejects moving a disk whose allocated size exceeds the free space in dir. It
// warns if the disk may later outgrow that space.
func CheckDiskRelocation(
	guestName, diskName, dir string, allocatedBytes, virtualBytes, freeBytes int64, allowOvercommit bool,
) (result CheckWarnings, err error) {
	switch {
	case allocatedBytes > freeBytes:
		text := fmt.Sprintf("move disk %s of %s: the disk takes %v, but %s has only %v free",
			diskName, guestName, roundSize(allocatedBytes), dir, roundSize(freeBytes))
		if !allowOvercommit {
			return result, model.Errorf(model.Unsafe, "%s", text).
				WithHint("Free some space there. With --force it is attempted anyway; if the space runs out, the disk stays where it is.")
		}
		result.force(text)
	case virtualBytes > freeBytes:
		result.warn(fmt.Sprintf("disk %s of %s may grow to %v, but %s has only %v free. When it is full, the guest is paused",
			diskName, guestName, roundSize(virtualBytes), dir, roundSize(freeBytes)))
	}
	return result, nil
}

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
