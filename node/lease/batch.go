package lease

import "vmctl/ha"

// stepQueued is like step for an event from the queue. The failover steps of other guests that are
// queued right behind it share its transaction.
func (d *Driver) stepQueued(in input) {
	var batch *ha.Batch
	var partner ha.NodeID
	flush := func() {
		if batch != nil {
			d.apply(d.engine.Step(d.now(), partner, *batch))
			batch = nil
		}
	}

	// Later arrivals wait for the next call, so that ticks get their turn.
	for queued := len(d.events); ha.IsBatchable(in.event); queued-- {
		if routed, ok := d.route(in); ok {
			hasJoined := batch != nil && routed.partner == partner && batch.Add(routed.event)
			if !hasJoined {
				flush()
				partner = routed.partner
				batch = new(ha.Batch)
				batch.Add(routed.event)
			}
		}

		if queued == 0 {
			flush()
			return
		}
		in = <-d.events
	}

	flush()
	d.step(in)
}
