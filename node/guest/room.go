package guest

import (
	"time"

	"vmctl/node/state"
	"vmctl/snapshot/memory"
	"vmctl/vm/disk"
	"vmctl/vm/host"
)

// Copies are the memory images that this host holds of the peer's guests. One goes when its owner
// knows: its next checkpoint is refused.
func (a *All) Copies() (list []host.Copy) {
	for _, g := range a.List() {
		list = append(list, host.Copy{Guest: g.ID, Bytes: copyHere(g.Now())})
	}
	return list
}

// copyHere is how many bytes the image of the guest's memory takes on this host.
func copyHere(now state.State) int64 {
	if !now.Mine() && now.Replica != nil {
		return now.Image
	}
	return 0
}

// Room is what this host can spare for a copy of a guest's memory.
func Room(budget *host.Budget, g *state.Guest) int64 {
	return budget.Room(g.ID, copyHere(g.Now()) > 0, time.Now())
}

// RoomForImage is room for one that is a file among the guests' memory. What the others
// there have not touched yet is theirs: a guest that finds no room for a page dies.
func (a *All) RoomForImage(budget *host.Budget, g *state.Guest) int64 {
	room := Room(budget, g)
	if free, err := disk.Free(a.host.RAMDir); err == nil {
		room = min(room, max(0, free-a.promised(g.ID)))
	}
	return room
}

// promised is how much more the memory files of the guests here may take, but for one.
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
				continue // it has just ended
			}
		}
		if now.Running() || replica {
			more += max(0, size-taken)
		}
	}
	return more
}
