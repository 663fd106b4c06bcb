package disks

import (
	"maps"
	"slices"

	"vmctl/node/guest"
	"vmctl/node/records"
	"vmctl/vm/specs"
)

// An instant restore streams into qcow2 overlays, which LVM and shared pools cannot hold. The Converter moves them there afterwards.

// duePool returns the pool to which a disk can move now, or "".
func (m *Mover) duePool(g *guest.Guest, d specs.Disk) string {
	now := g.State()
	pool := now.Record().DuePools[d.Name]
	if pool == "" || !m.pools.Has(pool) || now.Record().InstantRestore != nil || !mayMoveInBackground(now) {
		return ""
	}

	needsStop := m.pools.IsShared(pool) && now.IsRunning()
	isFormer := m.Guests.StartGate().CheckHeld(g.ID) != nil // its files must stay as the other site got them
	if needsStop || isFormer || !m.isInterim(g, d) {
		return ""
	}
	return pool
}

func (m *Mover) isInterim(g *guest.Guest, d specs.Disk) bool {
	return m.pools.Of(g.DiskFile(d).Path) == specs.LocalPool
}

// forgetArrivedDisks ends the wait of each disk that has been moved or removed.
func (m *Mover) forgetArrivedDisks(g *guest.Guest) {
	for name := range g.State().Record().DuePools {
		isWaiting := slices.ContainsFunc(g.Spec().Disks, func(d specs.Disk) bool { return d.Name == name && m.isInterim(g, d) })
		if isWaiting || !mayMoveInBackground(g.State()) {
			continue
		}

		if err := forgetDuePool(g, name); err != nil {
			g.Log.Info("cannot record that a disk is in its pool", "disk", name, "reason", err)
		}
	}
}

func forgetDuePool(g *guest.Guest, diskName string) error {
	if g.State().Record().DuePools[diskName] == "" {
		return nil
	}

	return g.UpdateOwnedRecord(func(r *records.Guest) {
		r.DuePools = maps.Clone(r.DuePools)
		delete(r.DuePools, diskName)
	})
}
