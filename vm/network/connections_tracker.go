package network

import (
	"context"
	"errors"
	"log/slog"
	"os"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"vmctl/vm/wait"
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
	// Capture holds the segments from before the tracker ran, or is nil. The tracker closes it.
	Capture *EarlyCapture
	// WaitRunning blocks until the guest runs. The check of its connections must wait for that,
	// because a paused guest cannot answer TCP probes.
	WaitRunning func(ctx context.Context) error
	// ConfirmOwnership, if not nil, returns nil once it is certain that no other copy had replaced the guest
	// at the time of the call. Frames for clients bypass the output buffer, so they wait for it.
	ConfirmOwnership func(ctx context.Context) error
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
	resets atomic.Int64
	open   func(tap string, all bool) (*packetSocket, error) // openCapture; replaced in tests

	mu      sync.Mutex
	tables  []*connTable // by NIC index
	filters []filterCopy // by NIC index
	list    connList
}

// NewConnTracker returns a tracker that captures nothing until its Run method is called.
func NewConnTracker(config ConnTrackerConfig) *ConnTracker {
	w := &ConnTracker{config: config, open: openCapture, filters: make([]filterCopy, len(config.Taps))}
	for nic := range config.Taps {
		w.tables = append(w.tables, newConnTable(func(k connInfo, open bool) {
			w.list.record(nic, k, open)
			w.list.compactIfDue(w.tables, w.filters)
		}))
	}
	return w
}

// EncodedConnections returns the encoded open connections, for the host that may resume the guest.
// It copies nothing, and the caller must not modify the result. When a connection opens or closes,
// the result usually just grows at its end. A nil tracker returns nil.
func (w *ConnTracker) EncodedConnections() []byte {
	if w == nil {
		return nil
	}
	w.mu.Lock()
	defer w.mu.Unlock()
	w.listFilters()
	return slices.Clip(w.list.data)
}

// listFilters brings the list up to date with the taps' filters. w.mu must be held.
func (w *ConnTracker) listFilters() {
	for nic, tap := range w.config.Taps {
		if tap == "" {
			continue
		}

		former := w.filters[nic]
		present, isNew, err := former.refreshed(tap)
		if err != nil {
			w.config.Log.Debug("cannot read the connections of a NIC's filter", "error", err)
		}
		if !isNew {
			continue
		}

		w.filters[nic] = present
		w.list.recordChanges(entryOpenInFilter+nic, former.open, present.open)
		w.list.recordChanges(entryTransientInFilter+nic, former.transient, present.transient)
		w.list.compactIfDue(w.tables, w.filters)
	}
}

// Run tracks connections until ctx is done.
func (w *ConnTracker) Run(ctx context.Context) {
	var open map[int][]connInfo
	resumed := w.config.Resumed
	if resumed != nil {
		defer resumed.Capture.Close()
		// Without output buffering, a client may have acknowledged segments that the guest sends again
		// in its first moments. The segments before those would make the connection look broken.
		if !resumed.OutputBuffered {
			resumed.Capture.Close()
		}
		var err error
		if open, err = decodeConns(resumed.Connections); err != nil {
			w.config.Log.Warn("cannot read the checkpoint's connection list; idle TCP connections are not checked after the resume", "error", err)
		}
		w.restore(open)
		if resumed.WaitRunning(ctx) != nil {
			return
		}
	}
	var wg sync.WaitGroup
	for nic, tap := range w.config.Taps {
		if tap != "" {
			wg.Go(func() {
				if err := w.trackNIC(ctx, nic, open[nic]); err != nil && ctx.Err() == nil {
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
		if !wait.Sleep(ctx, time.Until(began.Add(at))) {
			return
		}
		w.report()
	}
}

func (w *ConnTracker) report() {
	if n := w.resets.Swap(0); n > 0 {
		w.config.Resumed.OnReset(int(n))
	}
}

// trackNIC records the open TCP connections of one NIC until ctx is done. If the guest was resumed
// from a checkpoint, trackNIC first resets the connections that broke.
func (w *ConnTracker) trackNIC(ctx context.Context, nic int, open []connInfo) error {
	socket, err := w.socketFor(w.config.Taps[nic])
	if err != nil {
		return err
	}
	socket.vlan = w.config.VLANs[w.config.Taps[nic]]
	defer context.AfterFunc(ctx, func() { _ = socket.close() })()
	defer socket.close()
	if w.config.Resumed != nil {
		detector := newBreakDetector(open, w.config.Resumed.OutputBuffered)
		if err := w.detectBreaks(ctx, nic, socket, detector); err != nil {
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
			w.observe(nic, seg)
		}
	}
}

func (w *ConnTracker) socketFor(tap string) (*packetSocket, error) {
	if w.config.Resumed == nil {
		return w.open(tap, false)
	}
	if socket := w.config.Resumed.Capture.take(tap); socket != nil {
		return socket, nil
	}
	return w.open(tap, true)
}

// detectBreaks passes one NIC's TCP segments to the detector for detectionPeriod, and injects the
// probes and resets that the detector returns.
func (w *ConnTracker) detectBreaks(ctx context.Context, nic int, socket *packetSocket, detector *breakDetector) error {
	send, stop := startInjector(ctx, w.config.Resumed.ConfirmOwnership, func(f frame) {
		if err := socket.send(f); err != nil {
			w.config.Log.Debug("cannot inject a frame into a TCP connection", "error", err)
		}
	})
	defer stop()
	defer func() { w.resets.Add(int64(detector.resets)) }()
	var tick time.Time
	for now, end := time.Now(), time.Now().Add(detectionPeriod); now.Before(end); now = time.Now() {
		if !now.Before(tick) {
			if socket.hasDropped() {
				detector.onCaptureLoss()
			}
			send(detector.tick(now))
			tick = now.Add(detector.tickInterval())
			w.resets.Add(int64(detector.resets))
			detector.resets = 0
		}
		seg, ok, err := socket.next(tick)
		switch {
		case errors.Is(err, os.ErrDeadlineExceeded):
		case err != nil:
			return err
		case ok:
			w.observe(nic, seg)
			if detector.isUndecided(seg) && socket.hasDropped() {
				detector.onCaptureLoss()
			}
			send(detector.observe(now, seg))
		}
	}
	return nil
}

func (w *ConnTracker) observe(nic int, s segment) {
	w.mu.Lock()
	defer w.mu.Unlock()
	w.tables[nic].observe(s)
}

// restore adds the connections that the guest's previous host has listed.
func (w *ConnTracker) restore(open map[int][]connInfo) {
	w.mu.Lock()
	defer w.mu.Unlock()
	for nic, table := range w.tables {
		for _, k := range open[nic] {
			table.add(k)
		}
	}
}

// maxUnconfirmedFrames limits the frames that wait for a confirmation. The detector repeats what is dropped.
const maxUnconfirmedFrames = 4 * maxCheckedConns

// startInjector returns a function that passes frames to inject without blocking. Frames for clients carry the
// guest's MAC address, so a host whose copy may have been replaced must not send them: they wait for a call of
// confirm that began after they were built, and are dropped if it fails. confirm may be nil.
func startInjector(ctx context.Context, confirm func(context.Context) error, inject func(frame)) (send func([]frame), stop func()) {
	ctx, cancel := context.WithCancel(ctx)
	var mu sync.Mutex
	var waiting []frame
	wake := make(chan struct{}, 1)
	var sender sync.WaitGroup
	sender.Go(func() {
		for {
			select {
			case <-ctx.Done():
				return
			case <-wake:
			}
			mu.Lock()
			batch := waiting
			waiting = nil
			mu.Unlock()
			if len(batch) > 0 && confirm(ctx) == nil {
				for _, f := range batch {
					inject(f)
				}
			}
		}
	})
	send = func(frames []frame) {
		for _, f := range frames {
			if f.toGuest || confirm == nil {
				inject(f)
				continue
			}
			mu.Lock()
			if len(waiting) < maxUnconfirmedFrames {
				waiting = append(waiting, f)
			}
			mu.Unlock()
			select {
			case wake <- struct{}{}:
			default:
			}
		}
	}
	return send, func() { cancel(); sender.Wait() }
}

const (
	// MaxReplayBytes limits the frames that travel with one checkpoint. They take 1 ms at 1 Gbit/s.
	MaxReplayBytes = 128 << 10
	// maxReplayBytesPerConn keeps a download from displacing the replies on other connections. With
	// many segments in flight, the guest's TCP notices the loss within a few round trips anyway.
	maxReplayBytesPerConn = 16 << 10
)

// ReplaySelector chooses, among the buffered frames of one checkpoint, those that the guest's next
// host sends when it resumes that checkpoint. The zero value is ready for use.
type ReplaySelector struct {
	total  int
	byFlow map[flow]int
}

// Accept reports whether an Ethernet frame from the guest is to be replayed.
//
// The former host may have sent the frame already. Only TCP is sure to discard the duplicate. Pure
// ACKs are left out too: the probes after a resume elicit a newer one, and a breakDetector would
// mistake a replayed one for the answer to its probe.
func (r *ReplaySelector) Accept(frame []byte) bool {
	if len(frame) > maxReplayBytesPerConn || r.total+len(frame) > MaxReplayBytes {
		return false
	}
	s, ok := parseSegment(frame, len(frame), true)
	if !ok || s.isPureACK() || r.byFlow[s.flow]+len(frame) > maxReplayBytesPerConn {
		return false
	}
	if r.byFlow == nil {
		r.byFlow = map[flow]int{}
	}
	r.total += len(frame)
	r.byFlow[s.flow] += len(frame)
	return true
}
