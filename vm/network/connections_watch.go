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

// Config describes a guest that runs here.
type Config struct {
	Taps  []string       // of its cards, by their number; empty: that card has none
	VLANs map[string]int // by tap
	// Resumed is set for a guest that was resumed from a checkpoint.
	Resumed *Resumed
	Log     *slog.Logger
}

// Resumed is what is known of a guest's resume.
type Resumed struct {
	// Open is what List gave when the checkpoint was taken, and since; empty: nothing is
	// known.
	Open []byte
	// Held: no client was told that the guest has more than it has now. What it waits for comes
	// again, be it after a minute.
	Held bool
	// Running waits until the guest runs: one that its user paused answers nobody.
	Running func(ctx context.Context) error
	// Ended is told how many connections had to be ended.
	Ended func(number int)
}

// sits is how long after a resume the judge hears all segments. Connections that are
// not on the list are judged when their client speaks, which may be as long after the
// resume as the guest was away before it.
const sits = 20 * time.Second

// telling is when after a resume it is told how many connections were ended: those on
// the list are judged by then.
var telling = []time.Duration{3 * time.Second, sits}

// Watch knows the open connections of one running guest, and ends those that its resume
// has broken.
type Watch struct {
	config Config
	cards  []card
	ended  atomic.Int64
	open   func(tap string, all bool) (*socket, error) // listen
}

// card is one of the guest's, as its goroutine hears it.
type card struct {
	tap   string
	mu    sync.Mutex
	table *connectionsTable
	list  []byte // of the table, as long as that has not changed
}

// New is a watch that hears nothing before Run.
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

// List gives the connections that are open, for whoever may resume the guest. It stays
// the same until one is opened or closed. A Watch that is nil knows none.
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

// Run listens until ctx ends.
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

// tell tells how many connections were ended, when that is known.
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

// listen hears one card until ctx ends.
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

// judge has the judge sit on a card.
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
