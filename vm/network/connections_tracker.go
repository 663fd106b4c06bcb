package network

import (
	"context"
	"errors"
	"log/slog"
	"os"
	"sync"
	"sync/atomic"
	"time"
)

// ConnTrackerConfig describes the running guest whose connections a ConnTracker follows.
type ConnTrackerConfig struct {
	Taps  []string       // by NIC index; empty for a NIC without a tap
	VLANs map[string]int // VLAN ID by tap name
	// Resumed is set for a guest that was resumed from a checkpoint.
	Resumed *ResumedGuestConfig
	Log     *slog.Logger
}

// ResumedGuestConfig holds what a ConnTracker needs to find and reset the TCP connections that
// broke when the guest resumed from a checkpoint.
type ResumedGuestConfig struct {
	// Connections lists the guest's open TCP connections, as EncodedConnections returned them at
	// the checkpoint or later. It is empty if nothing is known.
	Connections []byte
	// OutputBuffered means that the guest's network output was held back until each checkpoint. No
	// client has then received an ACK for data that the guest lost in the rollback, so clients will
	// retransmit that data, and a gap is no reason to reset a connection.
	OutputBuffered bool
	// WaitRunning blocks until the guest runs. The check of its connections must wait for that,
	// because a paused guest cannot answer TCP probes.
	WaitRunning func(ctx context.Context) error
	// OnReset is called with the number of connections that had to be reset.
	OnReset func(number int)
}

// detectionPeriod is how long every TCP segment is captured after a guest resumes, to find broken
// connections. A connection that the checkpoint does not list is noticed only when its client
// sends. The client's retransmission backoff can delay that by as long as the guest was down.
const detectionPeriod = 20 * time.Second

// reportDelays are the times after a resume at which the number of reset connections is reported.
// By the first of them, all connections that the checkpoint lists have been checked.
var reportDelays = []time.Duration{3 * time.Second, detectionPeriod}

// ConnTracker tracks the open TCP connections of one running guest and resets those that a resume
// has broken.
type ConnTracker struct {
	config ConnTrackerConfig
	nics   []trackedNIC
	resets atomic.Int64
	open   func(tap string, all bool) (*packetSocket, error) // openCapture; replaced in tests
}

// trackedNIC is the state of one NIC. mu guards table and list.
type trackedNIC struct {
	tap   string
	mu    sync.Mutex
	table *connTable
	list  []byte // encoded table; valid until the table changes
}

// NewConnTracker returns a tracker that captures nothing until its Run method is called.
func NewConnTracker(config ConnTrackerConfig) *ConnTracker {
	w := &ConnTracker{config: config, nics: make([]trackedNIC, len(config.Taps)), open: func(tap string, all bool) (*packetSocket, error) {
		s, err := openCapture(tap, all)
		if err == nil {
			s.vlan = config.VLANs[tap]
		}
		return s, err
	}}
	for i, tap := range config.Taps {
		w.nics[i].tap, w.nics[i].table = tap, newConnTable()
	}
	return w
}

// EncodedConnections returns the encoded open connections, for the host that may resume the guest.
// The result changes only when a connection opens or closes. A nil tracker returns nil.
func (w *ConnTracker) EncodedConnections() (encoded []byte) {
	if w == nil {
		return nil
	}
	for i := range w.nics {
		c := &w.nics[i]
		c.mu.Lock()
		if c.table.changed {
			c.list = appendConns(nil, i, c.table.list())
		}
		encoded = append(encoded, c.list...)
		c.mu.Unlock()
	}
	return encoded
}

// Run tracks connections until ctx is done.
func (w *ConnTracker) Run(ctx context.Context) {
	var open map[int][]connInfo
	resumed := w.config.Resumed
	if resumed != nil {
		var err error
		if open, err = decodeConns(resumed.Connections); err != nil {
			w.config.Log.Warn("cannot read the checkpoint's connection list; idle TCP connections are not checked after the resume", "error", err)
		}
		for i := range w.nics {
			w.nics[i].restore(open[i])
		}
		if resumed.WaitRunning(ctx) != nil {
			return
		}
	}
	var wg sync.WaitGroup
	for i := range w.nics {
		if c := &w.nics[i]; c.tap != "" {
			wg.Go(func() {
				if err := w.trackNIC(ctx, c, open[i]); err != nil && ctx.Err() == nil {
					w.config.Log.Warn("cannot track the TCP connections of a guest NIC; connections broken by a failover will hang", "error", err)
				}
			})
		}
	}
	if resumed != nil {
		w.reportResets(ctx)
	}
	wg.Wait()
	w.report()
}

// reportResets reports the number of reset connections at each of reportDelays.
func (w *ConnTracker) reportResets(ctx context.Context) {
	began := time.Now()
	for _, at := range reportDelays {
		select {
		case <-time.After(time.Until(began.Add(at))):
			w.report()
		case <-ctx.Done():
			return
		}
	}
}

func (w *ConnTracker) report() {
	if n := w.resets.Swap(0); n > 0 {
		w.config.Resumed.OnReset(int(n))
	}
}

// trackNIC records the open TCP connections of one NIC until ctx is done. If the guest was resumed
// from a checkpoint, trackNIC first resets the connections that broke.
func (w *ConnTracker) trackNIC(ctx context.Context, c *trackedNIC, open []connInfo) error {
	socket, err := w.open(c.tap, w.config.Resumed != nil)
	if err != nil {
		return err
	}
	defer context.AfterFunc(ctx, func() { _ = socket.close() })()
	defer socket.close()
	if w.config.Resumed != nil {
		detector := newBreakDetector(open)
		detector.outputBuffered = w.config.Resumed.OutputBuffered
		if err := w.detectBreaks(c, socket, detector); err != nil {
			return err
		}
		if err := socket.setFilter(false); err != nil {
			return err
		}
	}
	for {
		seg, ok, err := socket.next(time.Time{})
		if err != nil {
			return err
		}
		if ok {
			c.observe(seg)
		}
	}
}

// detectBreaks passes one NIC's TCP segments to the detector for detectionPeriod, and injects the
// probes and resets that the detector returns.
func (w *ConnTracker) detectBreaks(c *trackedNIC, socket *packetSocket, detector *breakDetector) error {
	send := func(frames []frame) {
		for _, f := range frames {
			if err := socket.send(f); err != nil {
				w.config.Log.Debug("cannot inject a frame into a TCP connection", "error", err)
			}
		}
	}
	defer func() { w.resets.Add(int64(detector.resets)) }()
	var tick time.Time
	for now, end := time.Now(), time.Now().Add(detectionPeriod); now.Before(end); now = time.Now() {
		if !now.Before(tick) {
			tick = now.Add(nudgeInterval)
			if socket.hasDropped() {
				detector.onCaptureLoss()
			}
			send(detector.tick(now))
			w.resets.Add(int64(detector.resets))
			detector.resets = 0
		}
		seg, ok, err := socket.next(tick)
		switch {
		case errors.Is(err, os.ErrDeadlineExceeded):
		case err != nil:
			return err
		case ok:
			c.observe(seg)
			if detector.isUndecided(seg) && socket.hasDropped() {
				detector.onCaptureLoss()
			}
			send(detector.observe(now, seg))
		}
	}
	return nil
}

func (c *trackedNIC) observe(s segment) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.table.observe(s)
}

func (c *trackedNIC) restore(open []connInfo) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.table.restore(open)
}
