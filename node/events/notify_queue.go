package events

// maxQueued is the capacity of a notification target's queue. The queue may exceed it to retain the
// events that raise or clear an alarm, at most two per alarm, so that the target learns each
// alarm's true state.
const maxQueued = 512

// queue holds the pending deliveries of one target, oldest first. It is not safe for concurrent
// use.
type queue struct {
	items   []NotificationPayload
	busy    bool // items[0] is being delivered
	dropped int  // lost deliveries that the target has not been told about yet
	lost    int  // all deliveries that were rejected or dropped

	firstLost          uint64 // position in the event log of the oldest lost event that the target has not been told about; 0 if none
	firstLostSinceTake uint64 // position in the event log of the oldest event lost since the last call of take; 0 if none
}

func (q *queue) add(d NotificationPayload) {
	q.items = append(q.items, d)
	for len(q.items) > maxQueued && q.dropOne() {
	}
}

// dropOne drops the oldest event that neither raises nor clears an alarm. If there is none, it
// drops alarm events whose loss leaves the target with the same final alarm state. It reports
// whether anything was dropped.
func (q *queue) dropOne() bool {
	first := 0
	if q.busy {
		first = 1
	}
	for i := first; i < len(q.items); i++ {
		if q.items[i].State == NoAlarmChange {
			q.drop(i)
			return true
		}
	}
	next := map[NotificationPayload]int{} // index of the next delivery for the same alarm
	for i := len(q.items) - 1; i >= first; i-- {
		key := NotificationPayload{Kind: q.items[i].Kind, VM: q.items[i].VM, Node: q.items[i].Node}
		later, ok := next[key]
		next[key] = i
		if !ok {
			continue
		}
		// Drop an event that only repeats an alarm's state, or a pair of events that raise and then
		// clear an alarm. Either way, the target ends up with the same alarm state.
		if q.items[i].State == q.items[later].State {
			q.drop(later)
			return true
		}
		if q.items[i].State == AlarmOn {
			q.drop(later)
			q.drop(i)
			return true
		}
	}
	return false
}

func (q *queue) drop(i int) {
	q.recordLoss(1, q.items[i].position)
	q.items = append(q.items[:i], q.items[i+1:]...)
}

// recordLoss counts notifications that the target will never receive. position is where the first
// of them is in the event log.
func (q *queue) recordLoss(count int, position uint64) {
	q.dropped += count
	q.lost += count
	q.firstLost, q.firstLostSinceTake = minPosition(q.firstLost, position), minPosition(q.firstLostSinceTake, position)
}

// minPosition returns the lower of two positions, treating 0 as unset.
func minPosition(a, b uint64) uint64 {
	if a == 0 || b == 0 {
		return a + b
	}
	return min(a, b)
}

// completedPosition returns the position in the event log up to which this target needs nothing
// more. Each event up to there was either delivered, or lost and reported to the target as lost.
// last is the position of the newest event.
func (q *queue) completedPosition(last uint64) uint64 {
	if q.firstLost > 0 {
		last = min(last, q.firstLost-1)
	}
	for _, d := range q.items {
		if d.position > 0 {
			last = min(last, d.position-1)
		}
	}
	return last
}

// take returns the oldest delivery, which stays in the queue until done is called.
func (q *queue) take() (NotificationPayload, bool) {
	if len(q.items) == 0 {
		return NotificationPayload{}, false
	}
	q.busy, q.firstLostSinceTake = true, 0
	d := q.items[0]
	d.Dropped = q.dropped
	return d, true
}

// done removes the delivery that take returned. A rejected delivery counts as lost.
func (q *queue) done(d NotificationPayload, refused bool) {
	q.items, q.busy = q.items[1:], false
	if refused {
		q.recordLoss(1, d.position)
		return
	}
	q.dropped -= d.Dropped
	q.firstLost = q.firstLostSinceTake
}
