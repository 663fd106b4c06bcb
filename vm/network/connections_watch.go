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

// TrackerConfig describes the running guest whose connections a ConnTracker follows.
type Config struct {
	Taps  []string       // by NIC index; empty for a NIC without a tap
	VLANs map[string]int // VLAN ID by tap name
	// Resumed is set for a guest that was resumed from a checkpoint.
	Resumed *Resumed
	Log     *slog.Logger
}

// ResumeInfo describes the resume of a guest from a checkpoint.
type Resumed struct {
	// Connections is what ConnTracker.List returned at the checkpoint or later. It is empty if
	// nothing is known.
	Open []byte
	// OutputBuffered means that no client has received an ACK for data the guest has lost. Clients
	// will retransmit whatever the guest expects, even if that takes a minute.
	Held bool
	// WaitRunning blocks until the guest runs. A guest that its user has paused answers no probes.
	Running func(ctx context.Context) error
	// OnReset is called with the number of connections that had to be reset.
	Ended func(number int)
}

// detectionPeriod is how long after a resume the breakDetector sees every segment. A connection
// missing from the list is checked only when its client sends, and retransmission backoff can delay
// that by as long as the guest was down.
const sits = 20 * time.Second

// reportDelays are the times after a resume at which resets are reported. The listed connections
// have been checked by the first.
var telling = []time.Duration{3 * time.Second, sits}

// ConnTracker tracks the open TCP connections of one running guest and resets those that a resume
// has broken.
type Watch struct {
	config Config
	cards  []card
	ended  atomic.Int64
	open   func(tap string, all bool) (*socket, error) // openCapture; replaced in tests
}

// trackedNIC is the state of one NIC. mu guards table and list.
type card struct {
	tap   string
	mu    sync.Mutex
	table *connectionsTable
	list  []byte // encoded table; valid until the table changes
}

// NewConnTracker returns a tracker. Capturing starts with Run.
func New(config Config) *Watch {
	w := &Watch{config: config, cards: make([]card, len(config.Taps)), open: func(tap string, all bool) (*socket, error) {
		s, err := listen(tap, all)
		if err == nil {
			s.vlan = config.VLANs[tap]
		}
		return s, err
	}}
	for i, tap := range config.Taps {
		w.cards[i].tap, w.cards[i].table = tap, newTable()
	}
	return w
}

// List returns the encoded open connections, for the host that may resume the guest. The result
// changes only when a connection opens or closes. A nil tracker returns nil.
func (w *Watch) List() (list []byte) {
	if w == nil {
		return nil
	}
	for i := range w.cards {
		c := &w.cards[i]
		c.mu.Lock()
		if c.table.changed {
			c.list = appendTo(nil, i, c.table.list())
		}
		list = append(list, c.list...)
		c.mu.Unlock()
	}
	return list
}

// Run tracks connections until ctx is done.
func (w *Watch) Run(ctx context.Context) {
	var open map[int][]known
	resumed := w.config.Resumed
	if resumed != nil {
		var err error
		if open, err = connectionsDecode(resumed.Open); err != nil {
			w.config.Log.Warn("after the resume only connections on which somebody speaks are judged", "error", err)
		}
		for i := range w.cards {
			w.cards[i].learn(open[i])
		}
		if resumed.Running(ctx) != nil {
			return
		}
	}
	var cards sync.WaitGroup
	for i := range w.cards {
		if c := &w.cards[i]; c.tap != "" {
			cards.Go(func() {
				if err := w.listen(ctx, c, open[i]); err != nil && ctx.Err() == nil {
					w.config.Log.Warn("cannot watch the connections of a card of the guest: those that a takeover breaks hang", "error", err)
				}
			})
		}
	}
	if resumed != nil {
		w.tell(ctx)
	}
	cards.Wait()
	w.report()
}

// reportResets reports the number of reset connections at each of reportDelays.
func (w *Watch) tell(ctx context.Context) {
	began := time.Now()
	for _, at := range telling {
		select {
		case <-time.After(time.Until(began.Add(at))):
			w.report()
		case <-ctx.Done():
			return
		}
	}
}

func (w *Watch) report() {
	if n := w.ended.Swap(0); n > 0 {
		w.config.Resumed.Ended(int(n))
	}
}

// trackNIC captures on one NIC until ctx is done.
func (w *Watch) listen(ctx context.Context, c *card, open []known) error {
	socket, err := w.open(c.tap, w.config.Resumed != nil)
	if err != nil {
		return err
	}
	defer context.AfterFunc(ctx, func() { _ = socket.close() })()
	defer socket.close()
	if w.config.Resumed != nil {
		judge := newJudge(open)
		judge.held = w.config.Resumed.Held
		if err := w.judge(c, socket, judge); err != nil {
			return err
		}
		if err := socket.choose(false); err != nil {
			return err
		}
	}
	for {
		heard, ok, err := socket.next(time.Time{})
		if err != nil {
			return err
		}
		if ok {
			c.heard(heard)
		}
	}
}

// detectBreaks runs the detector on one NIC for detectionPeriod.
func (w *Watch) judge(c *card, socket *socket, judge *judge) error {
	send := func(frames []frame) {
		for _, f := range frames {
			if err := socket.send(f); err != nil {
				w.config.Log.Debug("cannot send to an end of a connection", "error", err)
			}
		}
	}
	defer func() { w.ended.Add(int64(judge.ended)) }()
	var tick time.Time
	for now, end := time.Now(), time.Now().Add(sits); now.Before(end); now = time.Now() {
		if !now.Before(tick) {
			tick = now.Add(nudge)
			if socket.missed() {
				judge.missed()
			}
			send(judge.tick(now))
			w.ended.Add(int64(judge.ended))
			judge.ended = 0
		}
		heard, ok, err := socket.next(tick)
		switch {
		case errors.Is(err, os.ErrDeadlineExceeded):
		case err != nil:
			return err
		case ok:
			c.heard(heard)
			if judge.doubts(heard) && socket.missed() {
				judge.missed()
			}
			send(judge.heard(now, heard))
		}
	}
	return nil
}

func (c *card) heard(s segment) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.table.heard(s)
}

func (c *card) learn(open []known) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.table.learn(open)
}
