package vm

import (
	"context"
	"net"
	"sync"
	"time"
)

// OutputBuffer holds a guest's outgoing network frames until the first checkpoint taken after them
// has reached the peer, as in Remus. A new OutputBuffer starts out buffering.
type OutputBuffer struct {
	nics    []*nicBuffer
	delays  delayWindow
	workers sync.WaitGroup
	once    sync.Once
	pending chan time.Time // arrival time of the first frame not yet assigned to a checkpoint
	broken  chan struct{}  // closed when a NIC's connection is lost
	err     error          // why the broken channel was closed
}

func newOutputBuffer() *OutputBuffer {
	return &OutputBuffer{broken: make(chan struct{}), pending: make(chan time.Time, 1)}
}

// addNIC starts buffering the frames of a port, which then belongs to the buffer.
func (g *OutputBuffer) addNIC(port framePort) error {
	c, err := newNICBuffer(port, &g.delays, g.pending)
	if err != nil {
		return err
	}
	g.nics = append(g.nics, c)
	g.workers.Go(func() { g.fail(c.receive()) })
	g.workers.Go(func() { g.fail(c.send()) })
	return nil
}

func (g *OutputBuffer) fail(err error) {
	g.once.Do(func() {
		g.err = err
		close(g.broken)
	})
}

// Disconnected returns a channel that is closed when a NIC's connection is lost or the buffer is
// closed.
func (g *OutputBuffer) Disconnected() <-chan struct{} { return g.broken }

// AssignFramesToCheckpoint assigns all frames sent since the previous call to the given checkpoint.
// The guest must be paused for that checkpoint.
func (g *OutputBuffer) AssignFramesToCheckpoint(checkpoint uint64) {
	for _, c := range g.nics {
		c.mark(checkpoint)
	}
	select {
	case <-g.pending:
	default:
	}
}

// FirstFrameBuffered returns a channel that delivers the arrival time of the first frame buffered
// since the last AssignFramesToCheckpoint.
func (g *OutputBuffer) FirstFrameBuffered() <-chan time.Time { return g.pending }

// ReleaseFramesUpTo sends the frames of the given checkpoint and of all earlier checkpoints.
func (g *OutputBuffer) ReleaseFramesUpTo(checkpoint uint64) {
	for _, c := range g.nics {
		c.release(checkpoint)
	}
}

// PassThrough sends all buffered frames and stops buffering. Call it only while no failover can
// roll the guest back.
func (g *OutputBuffer) PassThrough() {
	for _, c := range g.nics {
		c.setPassThrough(true)
	}
}

// Flush calls PassThrough and waits until all frames have left, a connection is lost or ctx
// ends.
func (g *OutputBuffer) Flush(ctx context.Context) {
	g.PassThrough()
	for _, c := range g.nics {
		for !c.isEmpty() {
			select {
			case <-ctx.Done():
				return
			case <-g.broken:
				return
			case <-time.After(time.Millisecond):
			}
		}
	}
}

// ResumeBuffering resumes buffering after PassThrough. From then on, a failover may use only
// checkpoints that were taken after this call.
func (g *OutputBuffer) ResumeBuffering() {
	g.delays.reset()
	for _, c := range g.nics {
		c.setPassThrough(false)
	}
}

// Stats returns the bytes currently buffered and the total bytes dropped because the buffer was
// full.
func (g *OutputBuffer) Stats() (bufferedBytes, droppedBytes int64) {
	for _, c := range g.nics {
		h, d := c.stats()
		bufferedBytes, droppedBytes = bufferedBytes+h, droppedBytes+d
	}
	return bufferedBytes, droppedBytes
}

// DelayPercentiles returns the median and the 99th percentile of recent buffering delays.
func (g *OutputBuffer) DelayPercentiles() (median, p99 time.Duration) { return g.delays.quantiles() }

// Close drops the buffered frames. All later frames are dropped too, until the next
// StartOutputBuffering or StopOutputBuffering.
func (g *OutputBuffer) Close() error {
	for _, c := range g.nics {
		c.close()
	}
	g.workers.Wait()
	g.fail(net.ErrClosed) // closes the Disconnected channel even for a guest without NICs
	return nil
}
