package lease

import (
	"vmctl/ha"
	"vmctl/ha/seat"
)

// WithholdRenewals leaves one epoch of a guest out of this node's heartbeats until resume is called, so that only its lease
// expires. That is as safe as a lost message: a voter that gets no renewal grants none.
func (d *Driver) WithholdRenewals(uuid string, epoch uint64) (resume func()) {
	d.withheld.Store(uuid, epoch)
	return func() { d.withheld.Delete(uuid) }
}

func (d *Driver) withoutWithheld(m ha.Message) ha.Message {
	heartbeat, ok := m.(ha.Heartbeat)
	if !ok {
		return m
	}
	for uuid, epoch := range d.withheld.Range {
		heartbeat = heartbeat.WithoutRenewals(func(r ha.GuestRecord) bool { return seat.Of(r.Guest).UUID == uuid && r.Epoch == epoch })
	}
	return heartbeat
}
