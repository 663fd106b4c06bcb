package checkpoint

import (
	"context"
	"slices"
)

// growSteps returns a scenario in which the disks grow twice: first while the replica is
// consistent, then during the resync that follows. It ends with the replica in sync.
func (g *scriptedOwner) growSteps() []func() error {
	scribble := func(writes int) func() error { return func() error { return g.writeRandom(writes) } }
	return []func() error{
		g.connectDisks, g.fill, g.beginResync, g.finishResync,
		g.restartAgent, g.checkpoint, scribble(3), g.flush, scribble(2),
		g.grow, g.connectDisks, g.beginResync, scribble(4), g.zeroSome,
		g.grow, g.connectDisks, g.beginResync, scribble(4), g.finishResync, scribble(2),
		g.restartAgent, g.checkpoint, scribble(2),
	}
}

func init() {
	for _, how := range []string{"booted", "resumed"} {
		endings["grown, "+how] = func(g *scriptedOwner) error { return endings["resync, "+how](g) }
	}
}

// grow closes the replica and reopens it with larger disks. In production the new sizes are stored
// durably before the first disk grows; here g.config holds them across a simulated crash.
func (g *scriptedOwner) grow() error {
	if err := g.closeSender(); err != nil {
		return err
	}
	_ = g.disks.Close()
	if err := g.s.Close(); err != nil {
		return err
	}
	g.config.Disks = slices.Clone(g.config.Disks)
	for i := range g.config.Disks {
		d := &g.config.Disks[i]
		d.PreviousSize, d.Size = d.Size, d.Size+int64(3+7*i)*sector
		g.writeHistory.grow(d.Name, int(d.Size/sector))
	}
	opened, err := OpenReplica(context.Background(), g.config)
	if err != nil {
		return err
	}
	g.s, g.config.Disks = opened, slices.Clone(g.config.Disks)
	for i := range g.config.Disks {
		g.config.Disks[i].PreviousSize = 0
	}
	return nil
}

// grow enlarges a disk in the current state and at every marker. The new sectors are zero.
func (l *writeHistory) grow(disk string, sectors int) {
	l.mu.Lock()
	defer l.mu.Unlock()
	d := l.disks[disk]
	for len(d.versions) < sectors {
		d.versions, d.acked, d.durable = append(d.versions, []uint64{0}), append(d.acked, 0), append(d.durable, 0)
	}
	for _, mark := range l.marks {
		m := mark[disk]
		for len(m.ids) < sectors {
			m.ids, m.acked = append(m.ids, 0), append(m.acked, 0)
		}
		mark[disk] = m
	}
}
