package guest

import (
	"time"

	"vmctl/node/state"
	"vmctl/snapshot/memory"
	"vmctl/vm/disk"
	"vmctl/vm/host"
)

// ReplicaImages returns the sizes of the memory images that this host holds for the peer's guests.
// An image is evicted only with its owner's knowledge, by refusing the next checkpoint.
func (a *All) Copies() (list []host.Copy) {
	for _, g := range a.List() {
		list = append(list, host.Copy{Guest: g.ID, Bytes: copyHere(g.Now())})
	}
	return list
}

// replicaImageSize returns the bytes that the guest's replica memory image occupies on this host.
func copyHere(now state.State) int64 {
	if !now.Mine() && now.Replica != nil {
		return now.Image
	}
	return 0
}

// SpareMemory returns how many bytes this host can spare for a copy of the guest's memory.
func Room(budget *host.Budget, g *state.Guest) int64 {
	return budget.Room(g.ID, copyHere(g.Now()) > 0, time.Now())
}

// SpareMemoryForImage is like SpareMemory, for an image that is stored in the RAM directory. Space
// that other guests have not touched yet stays reserved for them, because a guest dies if one of
// its pages cannot be allocated.
func (a *All) RoomForImage(budget *host.Budget, g *state.Guest) int64 {
	room := Room(budget, g)
	if free, err := disk.Free(a.host.RAMDir); err == nil {
		room = min(room, max(0, free-a.promised(g.ID)))
	}
	return room
}

// reservedMemory returns how much the memory files of all guests except exceptID may still grow.
func (a *All) promised(but string) (more int64) {
	for _, g := range a.List() {
		if g.ID == but {
			continue
		}
		now := g.Now()
		size, taken := int64(now.Record.Spec.MemoryFile()), now.Image
		replica := now.Replica != nil && !now.Mine() && !now.Dormant() && now.Record.Spec.Protection.Resumes()
		if now.Running() {
			var err error
			if taken, err = memory.Allocated(g.Layout.RAM()); err != nil {
				continue // the guest has just exited
			}
		}
		if now.Running() || replica {
			more += max(0, size-taken)
		}
	}
	return more
}
