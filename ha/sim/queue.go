package sim

// eventQueue is a min-heap of scheduled events. Events at the same instant stay in insertion order.
// It does not use container/heap, which would allocate for every entry.
type eventQueue []queueEntry

// queueEntry is one scheduled event.
type queueEntry struct {
	At     int64
	Serial uint64
	Run    func()
}

func (q eventQueue) less(i, j int) bool {
	return q[i].At < q[j].At || (q[i].At == q[j].At && q[i].Serial < q[j].Serial)
}

// Push adds an entry.
func (q *eventQueue) Push(e queueEntry) {
	*q = append(*q, e)
	list := *q
	for i := len(list) - 1; i > 0; {
		up := (i - 1) / 2
		if !list.less(i, up) {
			return
		}
		list[i], list[up] = list[up], list[i]
		i = up
	}
}

// Pop removes and returns the earliest entry. The queue must not be empty.
func (q *eventQueue) Pop() queueEntry {
	list := *q
	first, last := list[0], len(list)-1
	list[0] = list[last]
	list[last].Run = nil
	list = list[:last]
	*q = list
	for i := 0; ; {
		down := 2*i + 1
		if down >= last {
			return first
		}
		if down+1 < last && list.less(down+1, down) {
			down++
		}
		if !list.less(down, i) {
			return first
		}
		list[i], list[down] = list[down], list[i]
		i = down
	}
}
