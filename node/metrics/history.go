package metrics

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"os"
	"slices"
	"sync"
	"time"

	"vmctl/node/api"
	"vmctl/node/task"
	"vmctl/store"
)

// One-minute samples are retained for a day, and ten-minute averages for a week.
const (
	every       = time.Minute
	coarse      = 10 * time.Minute
	keepMinutes = int(24 * time.Hour / every)
	keepCoarse  = int(Kept / coarse)
)

// HistoryRetention is how long history is retained, and MaxHistoryPoints is the number of
// ten-minute points in that time.
const (
	Kept   = 7 * 24 * time.Hour
	Points = int(Kept / coarse)
)

var (
	minuteLog = store.NewLog[record]("minutes")
	coarseLog = store.NewLog[record]("ten-minutes")
)

// HistoryRecorder samples the load of both nodes every minute, stores it, and answers history
// queries.
type Keeper struct {
	Path   string // of the history database
	Source api.Measurer
	Told   func(api.Load) // called with each minute's load; may be nil
	Log    *slog.Logger

	mu     sync.Mutex
	db     *store.DB
	failed bool // the last write failed, and that was logged
}

// Run records samples until ctx is done.
func (k *Keeper) Run(ctx context.Context) {
	defer k.close()
	last := k.look(ctx)
	task.Every(ctx, every, func() {
		now := k.look(ctx)
		var load api.Load
		for _, after := range now {
			if i := slices.IndexFunc(last, func(u api.NodeUsage) bool { return u.Node == after.Node }); i >= 0 {
				load.Add(last[i], after)
			}
		}
		last = now
		if len(load.Hosts) == 0 {
			return
		}
		err := k.keep(time.Now(), load)
		if err != nil && !k.failed {
			k.Log.Warn("the load of hosts and guests is not kept", "error", err)
		}
		k.failed = err != nil
		if k.Told != nil {
			k.Told(load)
		}
	})
}

// sample queries the usage of both nodes, and omits a node that does not respond.
func (k *Keeper) look(ctx context.Context) (all []api.NodeUsage) {
	for _, ask := range []func(context.Context) (api.NodeUsage, error){k.Source.Usage, k.Source.PeerUsage} {
		if usage, err := ask(ctx); err == nil {
			all = append(all, usage)
		}
	}
	return all
}

// open returns the database, opening it if necessary. A corrupt file is renamed and replaced,
// because the agent does not depend on its content.
func (k *Keeper) open() (*store.DB, error) {
	k.mu.Lock()
	defer k.mu.Unlock()
	if k.db != nil {
		return k.db, nil
	}
	db, err := store.Open(k.Path, store.Options{Log: k.Log})
	if errors.Is(err, store.ErrCorrupt) {
		aside := k.Path + ".damaged"
		k.Log.Warn("the load of the past is lost: its file is damaged, and is put aside", "file", aside, "error", err)
		if err := os.Rename(k.Path, aside); err != nil {
			return nil, err
		}
		db, err = store.Open(k.Path, store.Options{Log: k.Log})
	}
	if err != nil {
		return nil, err
	}
	k.db = db
	return db, nil
}

// close closes the database. The next use reopens it.
func (k *Keeper) close() {
	k.mu.Lock()
	defer k.mu.Unlock()
	if k.db != nil {
		if err := k.db.Close(); err != nil {
			k.Log.Warn("cannot close the load of the past", "error", err)
		}
		k.db = nil
	}
}

func (k *Keeper) keep(now time.Time, load api.Load) error {
	db, err := k.open()
	if err != nil {
		return err
	}
	r := record{Time: now.Unix(), Seconds: every.Seconds()}
	for _, h := range load.Hosts {
		r.Entries = append(r.Entries, entryOfHost(h))
	}
	for _, g := range load.Guests {
		r.Entries = append(r.Entries, entryOfGuest(g))
	}
	err = db.Update(func(tx *store.Tx) error { return add(tx, r) })
	if errors.Is(err, store.ErrCorrupt) || errors.Is(err, store.ErrUncertain) {
		k.close() // the next sample reopens the file
	}
	return err
}

// appendSample stores a one-minute record. If the record starts a new ten-minute slot, the average
// of the previous slot is stored too.
func add(tx *store.Tx, r record) error {
	var ended []record
	for e, err := range minuteLog.Backward(tx) {
		if err != nil {
			continue // skip damaged records
		}
		if slot := slotOf(e.Value); slot == slotOf(r) || len(ended) > 0 && slot != slotOf(ended[0]) {
			break
		}
		ended = append(ended, e.Value)
	}
	if len(ended) > 0 {
		slices.Reverse(ended)
		if _, err := coarseLog.Append(tx, mean(ended)); err != nil {
			return err
		}
		if _, err := coarseLog.Trim(tx, keepCoarse); err != nil {
			return err
		}
	}
	if _, err := minuteLog.Append(tx, r); err != nil {
		return err
	}
	_, err := minuteLog.Trim(tx, keepMinutes)
	return err
}

func slotOf(r record) int64 { return r.Time / int64(coarse/time.Second) }

// maxEntries limits a response to about 10 MB. With many guests, the response has fewer and coarser
// points.
const maxEntries = 50_000

// History implements api.Historian.
func (k *Keeper) History(_ context.Context, since time.Time, points int) (out api.LoadHistory, err error) {
	out.Points = []api.LoadPoint{}
	db, err := k.open()
	if err != nil {
		return out, fmt.Errorf("read the load of the past: %w", err)
	}
	var records []record
	err = db.View(func(tx *store.Tx) error {
		records = read(tx, since.Unix())
		return nil
	})
	if err != nil {
		return out, fmt.Errorf("read the load of the past: %w", err)
	}
	widest := 1
	for _, r := range records {
		widest = max(widest, len(r.Entries))
	}
	points = min(points, max(1, maxEntries/widest))
	for _, r := range thin(records, since, time.Now(), points) {
		out.Points = append(out.Points, r.point())
	}
	return out, nil
}

// readRecords returns the records after since, oldest first: one-minute records where they exist,
// and ten-minute records for the time before.
func read(tx *store.Tx, since int64) (records []record) {
	for _, log := range []store.Log[record]{minuteLog, coarseLog} {
		for e, err := range log.Backward(tx) {
			if err != nil {
				continue
			}
			if e.Value.Time <= since {
				slices.Reverse(records)
				return records
			}
			if n := len(records); n == 0 || e.Value.Time < records[n-1].Time {
				records = append(records, e.Value)
			}
		}
	}
	slices.Reverse(records)
	return records
}

// downsample divides the time from since to now into at most points equal intervals and averages
// the records in each.
func thin(records []record, since, now time.Time, points int) (out []record) {
	step := max(now.Sub(since)/time.Duration(points), every)
	part := func(r record) int { return min(int(time.Unix(r.Time-1, 0).Sub(since)/step), points-1) }
	for len(records) > 0 {
		n := 1
		for n < len(records) && part(records[n]) == part(records[0]) {
			n++
		}
		out = append(out, mean(records[:n]))
		records = records[n:]
	}
	return out
}
