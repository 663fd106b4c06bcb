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
	sampleInterval   = time.Minute
	coarseInterval   = 10 * time.Minute
	maxMinuteRecords = int(24 * time.Hour / sampleInterval)
	maxCoarseRecords = int(HistoryRetention / coarseInterval)
)

// HistoryRetention is how long history is retained, and MaxHistoryPoints is the number of
// ten-minute points in that time.
const (
	HistoryRetention = 7 * 24 * time.Hour
	MaxHistoryPoints = int(HistoryRetention / coarseInterval)
)

var (
	minuteLog = store.NewLog[record]("minutes")
	coarseLog = store.NewLog[record]("ten-minutes")
)

// LoadHistoryRecorder samples the load of all nodes every minute, stores it, and answers history
// queries.
type LoadHistoryRecorder struct {
	Path   string // of the history database
	Source api.UsageReporter
	Log    *slog.Logger

	mu     sync.Mutex
	db     *store.DB
	failed bool // the last write failed, and that was logged
}

// Run records samples until ctx is done. It passes each minute's load to onSample.
func (k *LoadHistoryRecorder) Run(ctx context.Context, onSample func(api.Load)) {
	defer k.close()
	last := k.sample(ctx)
	task.Every(ctx, sampleInterval, func() {
		now := k.sample(ctx)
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
		err := k.save(time.Now(), load)
		if err != nil && !k.failed {
			k.Log.Warn("cannot record the load history", "error", err)
		}
		k.failed = err != nil
		onSample(load)
	})
}

// sample queries the usage of all nodes, and omits a node that does not respond.
func (k *LoadHistoryRecorder) sample(ctx context.Context) (all []api.NodeUsage) {
	if usage, err := k.Source.Usage(ctx); err == nil {
		all = append(all, usage)
	}
	return append(all, k.Source.OthersUsage(ctx)...)
}

// open returns the database, opening it if necessary. A corrupt file is renamed and replaced,
// because the agent does not depend on its content.
func (k *LoadHistoryRecorder) open() (*store.DB, error) {
	k.mu.Lock()
	defer k.mu.Unlock()
	if k.db != nil {
		return k.db, nil
	}
	db, err := store.Open(k.Path, store.Options{Log: k.Log})
	if errors.Is(err, store.ErrCorrupt) {
		aside := k.Path + ".damaged"
		k.Log.Warn("the load history is lost: its file is corrupt and is moved aside", "file", aside, "error", err)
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
func (k *LoadHistoryRecorder) close() {
	k.mu.Lock()
	defer k.mu.Unlock()
	if k.db != nil {
		if err := k.db.Close(); err != nil {
			k.Log.Warn("cannot close the load history", "error", err)
		}
		k.db = nil
	}
}

func (k *LoadHistoryRecorder) save(now time.Time, load api.Load) error {
	db, err := k.open()
	if err != nil {
		return err
	}
	r := record{Time: now.Unix(), Seconds: sampleInterval.Seconds()}
	for _, h := range load.Hosts {
		r.Entries = append(r.Entries, entryOfHost(h))
	}
	for _, g := range load.Guests {
		r.Entries = append(r.Entries, entryOfGuest(g))
	}
	err = db.Update(func(tx *store.Tx) error { return appendSample(tx, r) })
	if errors.Is(err, store.ErrCorrupt) || errors.Is(err, store.ErrUncertain) {
		k.close() // the next sample reopens the file
	}
	return err
}

// appendSample stores a one-minute record. If the record is the first of a ten-minute period, the
// average of the previous period is stored too.
func appendSample(tx *store.Tx, r record) error {
	var finished []record
	for e, err := range minuteLog.Backward(tx) {
		if err != nil {
			continue // skip damaged records
		}
		if slot := slotOf(e.Value); slot == slotOf(r) || len(finished) > 0 && slot != slotOf(finished[0]) {
			break
		}
		finished = append(finished, e.Value)
	}
	if len(finished) > 0 {
		slices.Reverse(finished)
		if _, err := coarseLog.Append(tx, mean(finished)); err != nil {
			return err
		}
		if _, err := coarseLog.Trim(tx, maxCoarseRecords); err != nil {
			return err
		}
	}
	if _, err := minuteLog.Append(tx, r); err != nil {
		return err
	}
	_, err := minuteLog.Trim(tx, maxMinuteRecords)
	return err
}

func slotOf(r record) int64 { return r.Time / int64(coarseInterval/time.Second) }

// maxEntries limits the number of host and guest entries in a history response, to about 10 MB.
// With many guests, the response has fewer and coarser points.
const maxEntries = 50_000

// History returns the load of all nodes since a time, as that number of points.
func (k *LoadHistoryRecorder) History(_ context.Context, since time.Time, maxPoints int) (out api.LoadHistory, err error) {
	out.Points = []api.LoadPoint{}
	db, err := k.open()
	if err != nil {
		return out, fmt.Errorf("read the load history: %w", err)
	}
	var records []record
	err = db.View(func(tx *store.Tx) error {
		records = readRecords(tx, since.Unix(), time.Now())
		return nil
	})
	if err != nil {
		return out, fmt.Errorf("read the load history: %w", err)
	}
	fillInUUIDs(records)
	widest := 1
	for _, r := range records {
		widest = max(widest, len(r.Entries))
	}
	maxPoints = min(maxPoints, max(1, maxEntries/widest))
	for _, r := range downsample(records, since, time.Now(), maxPoints) {
		out.Points = append(out.Points, r.point())
	}
	return out, nil
}

// readRecords returns the records after since, oldest first: one-minute records where they exist,
// and ten-minute records for the time before. It passes over the records of a clock that was far ahead or behind.
func readRecords(tx *store.Tx, since int64, now time.Time) (records []record) {
	earliest, latest := min(since, now.Add(-2*HistoryRetention).Unix()), now.Add(sampleInterval).Unix()
	for _, log := range []store.Log[record]{minuteLog, coarseLog} {
		for e, err := range log.Backward(tx) {
			if err != nil || e.Value.Time < earliest || e.Value.Time > latest {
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
func downsample(records []record, since, now time.Time, points int) (out []record) {
	step := max(now.Sub(since)/time.Duration(points), sampleInterval)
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
