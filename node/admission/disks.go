package admission

import (
	"fmt"
	"strings"

	"vmctl/node/api"
	"vmctl/vm"
)

// FreeSpace is a node's free space for guest disks.
type Room struct {
	Node string
	Free int64 // bytes
}

// DiskDemand pairs a node's free space with the space that a new guest's disks need there.
type Need struct {
	Room
	Takes vm.Room
}

// CheckNewDisks rejects a new guest whose initial disk allocation exceeds a host's free space.
// Sparse images that may later outgrow the free space give a single warning that covers both hosts.
func Disks(guest string, needs []Need, force bool) (a Admitted, err error) {
	var tight []string
	full := int64(0)
	for _, n := range needs {
		switch {
		case n.Takes.Now > n.Free:
			text := fmt.Sprintf("create %s: its disks take %v at once, but %s has only %v free", guest, rough(n.Takes.Now), n.Node, rough(n.Free))
			if !force {
				return a, api.Errorf(api.Unsafe, "%s", text).WithHint("Free some space there, or make the disks smaller. With --force it is tried all the same.")
			}
			a.force(text)
		case n.Takes.Full > n.Free:
			tight = append(tight, fmt.Sprintf("%s has only %v free", n.Node, rough(n.Free)))
			full = max(full, n.Takes.Full)
		}
	}
	if tight != nil {
		a.warn(fmt.Sprintf("the disks of %s may grow to %v, but %s. When the space is full, the guest is paused or loses its protection", guest, rough(full), strings.Join(tight, " and ")))
	}
	return a, nil
}

// roundSize rounds a byte count down for display: to GiB from 10 GiB upwards, otherwise to MiB.
func rough(bytes int64) vm.Size {
	if size := vm.Size(bytes); size < 10*vm.GiB {
		return whole(size)
	}
	return vm.Size(bytes) / vm.GiB * vm.GiB
}

// CheckGrowth rejects enlarging a disk by more than a host has free. Images allocate space as they
// are written, so with force the user asserts that the space will not be used or will be available
// by then.
func Growth(guest, disk string, more int64, rooms []Room, force bool) (a Admitted, err error) {
	for _, r := range rooms {
		if more <= r.Free {
			continue
		}
		text := fmt.Sprintf("resize disk %s of %s: the disk may need %v more space, but %s has only %v free", disk, guest, vm.Size(more), r.Node, whole(vm.Size(r.Free)))
		if !force {
			return a, api.Errorf(api.Unsafe, "%s", text).
				WithHint("Free some space. With --force the command works, but when the space is full, the guest is paused or loses its protection.")
		}
		a.force(text)
	}
	return a, nil
}

// CheckRelocation rejects moving a disk whose allocated size exceeds the free space in dir. It
// warns if the disk may later outgrow that space.
func Move(guest, disk, dir string, takes, full, free int64, force bool) (a Admitted, err error) {
	switch {
	case takes > free:
		text := fmt.Sprintf("move disk %s of %s: the disk takes %v, but %s has only %v free", disk, guest, rough(takes), dir, rough(free))
		if !force {
			return a, api.Errorf(api.Unsafe, "%s", text).WithHint("Free some space there. With --force it is tried all the same; if the space is full, the disk stays where it is.")
		}
		a.force(text)
	case full > free:
		a.warn(fmt.Sprintf("disk %s of %s may grow to %v, but %s has only %v free. When it is full, the guest is paused", disk, guest, rough(full), dir, rough(free)))
	}
	return a, nil
}
