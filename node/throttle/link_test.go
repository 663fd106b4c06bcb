package throttle

import (
	"context"
	"slices"
	"sync"
	"testing"
	"time"

	"vmctl/store/bubbletest"
	"vmctl/vm/wait"
)

const (
	gigabit = 125e6
	// tcpWindow is how much a simulated connection has in flight at most.
	tcpWindow = 1 << 20
	piece     = 64 << 10
	linkTime  = 10 * time.Second
)

// fifo simulates a bottleneck with one queue.
type fifo struct {
	links Links
	rate  float64

	mu      sync.Mutex
	emptyAt time.Time
}

// enqueue returns how long the bytes wait in the queue, and when they have left it.
func (q *fifo) enqueue(bytes int) (delay time.Duration, sentAt time.Time) {
	q.mu.Lock()
	defer q.mu.Unlock()
	delay = max(time.Until(q.emptyAt), 0)
	q.emptyAt = time.Now().Add(delay + sendTime(bytes, q.rate))
	return delay, q.emptyAt
}

// transfer sends as fast as it may, and returns the share of the link that it got.
func (q *fifo) transfer(ctx context.Context, class Class) float64 {
	return q.transferTo(ctx, "b", class)
}

func (q *fifo) transferTo(ctx context.Context, remote string, class Class) float64 {
	var path PathSample
	var inFlight []time.Time
	flow := q.links.NewFlow("a", remote, class, func() PathSample { return path })
	for ctx.Err() == nil {
		end := flow.BeginTransfer(ctx, piece)
		if len(inFlight) == tcpWindow/piece {
			wait.Sleep(ctx, time.Until(inFlight[0]))
		}
		for len(inFlight) > 0 && time.Until(inFlight[0]) <= 0 {
			inFlight = inFlight[1:]
			path.Delivered += piece
		}
		delay, sentAt := q.enqueue(piece)
		path.QueueDelay = delay
		inFlight = append(inFlight, sentAt)
		end()
	}
	return float64(path.Delivered) / q.rate / linkTime.Seconds()
}

// roundTrips sends one message at a time, and returns their median time in the queue.
func (q *fifo) roundTrips(ctx context.Context, bytes int, gap time.Duration, note func()) time.Duration {
	var delays []time.Duration
	for ctx.Err() == nil {
		note()
		delay, sentAt := q.enqueue(bytes)
		delays = append(delays, delay)
		wait.Sleep(ctx, time.Until(sentAt)+gap)
	}
	slices.Sort(delays)
	return delays[len(delays)/2]
}

// besideCheckpoint runs other beside an endless checkpoint, which must get minShare of the link.
func besideCheckpoint(t *testing.T, rate, minShare float64, other func(context.Context, *fifo)) {
	bubbletest.Test(t, func(t *testing.T) {
		ctx, cancel := context.WithTimeout(t.Context(), linkTime)
		defer cancel()
		q := &fifo{rate: rate}
		var running sync.WaitGroup
		running.Go(func() { other(ctx, q) })
		share := q.transfer(ctx, Checkpoint)
		running.Wait()
		if share < minShare {
			t.Errorf("the checkpoint got %.2f of the link, want %.2f", share, minShare)
		}
	})
}

func TestCheckpointAloneFillsTheLink(t *testing.T) {
	besideCheckpoint(t, gigabit, 0.99, func(context.Context, *fifo) {})
}

func TestDiskWritesPrecedeCheckpoints(t *testing.T) {
	for _, partner := range []string{"b", "a third host"} {
		besideCheckpoint(t, gigabit, 0.65, func(ctx context.Context, q *fifo) {
			disks := q.links.NewFlow("a", partner, Bulk, nil)
			delay := q.roundTrips(ctx, 4096, 500*time.Microsecond, disks.NoteDiskWrite)
			if delay > 500*time.Microsecond {
				t.Errorf("disk writes to %s wait for %v", partner, delay)
			}
		})
	}
}

func TestDiskWritesDoNotStarveCheckpoints(t *testing.T) {
	besideCheckpoint(t, gigabit, 0.3, func(ctx context.Context, q *fifo) {
		q.roundTrips(ctx, 256<<10, 0, q.links.NewFlow("a", "b", Bulk, nil).NoteDiskWrite)
	})
}

func TestLeasesPrecedeCheckpointsOnASlowLink(t *testing.T) {
	besideCheckpoint(t, gigabit/20, 0.7, func(ctx context.Context, q *fifo) {
		delay := q.roundTrips(ctx, 100, 200*time.Millisecond, func() {})
		if delay > leaseDelay {
			t.Errorf("heartbeats wait for %v", delay)
		}
	})
}

func TestCheckpointsPrecedeBulkCopies(t *testing.T) {
	besideCheckpoint(t, gigabit, 0.75, func(ctx context.Context, q *fifo) {
		share := q.transfer(ctx, Bulk)
		if share < 0.08 {
			t.Errorf("the bulk copy got %.2f of the link", share)
		}
	})
}

func TestSlowSenderDoesNotSetThePaceOfTheNext(t *testing.T) {
	bubbletest.Test(t, func(t *testing.T) {
		q := &fifo{rate: gigabit}
		var path PathSample
		slow := q.links.NewFlow("a", "b", Bulk, func() PathSample { return path })
		for range 100 {
			path.Delivered += piece
			slow.BeginTransfer(t.Context(), piece)()
			wait.Sleep(t.Context(), idleGap/2)
		}

		ctx, cancel := context.WithTimeout(t.Context(), linkTime)
		defer cancel()
		var running sync.WaitGroup
		defer running.Wait()
		running.Go(func() { q.roundTrips(ctx, 4096, time.Millisecond, slow.NoteDiskWrite) })
		share := q.transfer(ctx, Checkpoint)
		if share < 0.65 {
			t.Errorf("the checkpoint got %.2f of the link", share)
		}
	})
}

func TestSmallCheckpointsNeverWait(t *testing.T) {
	besideCheckpoint(t, gigabit, 0.5, func(ctx context.Context, q *fifo) {
		small := q.links.NewFlow("a", "b", Checkpoint, nil)
		for wait.Sleep(ctx, 2*idleGap) {
			small.NoteDiskWrite()
			began := time.Now()
			small.BeginTransfer(ctx, freeBytes)()
			if waited := time.Since(began); waited > 0 {
				t.Errorf("a small checkpoint has waited for %v", waited)
				return
			}
		}
	})
}
