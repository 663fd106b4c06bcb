package history

import (
	"crypto/rand"
	"errors"
	"fmt"
	"log/slog"
	"maps"
	"sync"
	"time"

	"vmctl/node/availability"
	"vmctl/store"
)

// FileName is the name of the archive in the state directory.
const FileName = "site-history.db"

var (
	entryLog  = store.NewLog[record]("entries")
	headTable = store.NewTable[head]("head")
)

// record is an entry in this host's log.
type record struct {
	Entry Entry `msgpack:"e"`
	// Newest is the latest time of all entries up to this one. Unlike their own times it never falls, so it can be searched.
	Newest int64 `msgpack:"n"`
}

// Cursor says how far another log has been read.
type Cursor struct {
	Log      string `msgpack:"log"` // tells that log from an earlier one in its place
	Position uint64 `msgpack:"position"`
}

// head is stored with every write.
type head struct {
	ID     string            `msgpack:"id"`
	Stream string            `msgpack:"stream"`
	Writer [2]string         `msgpack:"writer"`  // the node and boot of that stream
	Have   map[string]uint64 `msgpack:"have"`    // the highest serial of each stream
	Read   map[string]Cursor `msgpack:"cursors"` // by the name that the reader has given to a source
	Last   uint64            `msgpack:"last"`    // the position of the last record
	Newest int64             `msgpack:"newest"`

	// Watches were in progress at the last write.
	Watches []availability.Watch `msgpack:"watches"`

	Cluster string `msgpack:"cluster"`
	// Foreign is the last position that was written in an earlier cluster.
	Foreign uint64 `msgpack:"foreign"`

	Bytes  int64 `msgpack:"bytes"`
	Clock  int64 `msgpack:"clock"`  // follows the host's clock, but only forward and at a limited speed
	Pruned int64 `msgpack:"pruned"` // by Clock
}

// Archive is one host's copy of the site's history. It is safe for concurrent use.
type Archive struct {
	db      *store.DB
	watches func() []availability.Watch // nil until TrackWatches

	writing sync.Mutex
	mu      sync.Mutex
	head    head // its maps are replaced, never modified
	changed chan struct{}
}

// Open opens or creates an archive, in which the named node writes during one boot of its host. Its errors are those of store.Open.
func Open(path, node, boot string, log *slog.Logger) (*Archive, error) {
	db, err := store.Open(path, store.Options{Log: log})
	if err != nil {
		return nil, err
	}

	a := &Archive{db: db, changed: make(chan struct{})}
	err = a.load(node, boot)
	if err != nil {
		return nil, errors.Join(fmt.Errorf("open %s: %w", path, err), db.Close())
	}
	return a, nil
}

func (a *Archive) load(node, boot string) error {
	err := a.db.View(func(tx *store.Tx) error {
		row, err := headTable.Get(tx, store.SingletonKey)
		a.head = row.Value
		return err
	})
	if errors.Is(err, store.ErrNotFound) {
		a.head = head{ID: rand.Text(), Clock: time.Now().Unix()}
	} else if err != nil {
		return err
	}

	return a.update(func(w *writer) error {
		// A host that was cloned, or set back to an earlier state, must not continue a stream.
		if w.Writer != [2]string{node, boot} {
			w.Writer = [2]string{node, boot}
			w.Stream = node + "/" + rand.Text()[:10]
		}

		interrupted := w.Watches
		w.Watches = nil
		for _, watch := range interrupted {
			err := w.appendOwn(Entry{Watch: &watch})
			if err != nil {
				return err
			}
		}
		return nil
	})
}

// Close releases the file.
func (a *Archive) Close() error { return a.db.Close() }

func (a *Archive) current() head {
	a.mu.Lock()
	defer a.mu.Unlock()
	return a.head
}

// LastInUse returns the time of the last checkpoint, or an earlier one after a long break.
func (a *Archive) LastInUse() time.Time { return time.Unix(a.current().now(), 0) }

// Changed returns a channel that is closed by the next write.
func (a *Archive) Changed() <-chan struct{} {
	a.mu.Lock()
	defer a.mu.Unlock()
	return a.changed
}

// Have returns the highest serial of each stream. The caller must not modify it.
func (a *Archive) Have() map[string]uint64 { return a.current().Have }

// CursorOf returns what was last stored for a source.
func (a *Archive) CursorOf(source string) Cursor { return a.current().Read[source] }

// writer changes a copy of the head in one transaction.
type writer struct {
	head
	tx *store.Tx
}

func (a *Archive) update(change func(*writer) error) error {
	a.writing.Lock()
	defer a.writing.Unlock()

	w := writer{head: a.current()}
	w.Have, w.Read = cloneMap(w.Have), cloneMap(w.Read)
	if a.watches != nil {
		w.Watches = a.watches()
	}
	err := a.db.Update(func(tx *store.Tx) error {
		w.tx = tx
		err := change(&w)
		if err != nil {
			return err
		}
		_, err = headTable.Put(tx, store.SingletonKey, w.head)
		return err
	})
	if err != nil {
		return fmt.Errorf("store the site's history: %w", err)
	}

	a.mu.Lock()
	defer a.mu.Unlock()
	a.head = w.head
	close(a.changed)
	a.changed = make(chan struct{})
	return nil
}

func cloneMap[V any](m map[string]V) map[string]V {
	clone := make(map[string]V, len(m)+1)
	maps.Copy(clone, m)
	return clone
}

// appendOwn takes the serial from the clock, so that it is new to the other hosts even if this file is an older copy.
func (w *writer) appendOwn(e Entry) error {
	e.Stream = w.Stream
	e.Serial = max(w.Have[w.Stream]+1, uint64(max(0, time.Now().UnixMicro())))
	if time.Now().Unix() < w.Clock {
		e.NotBefore = w.Clock
	}
	return w.append(e)
}

func (w *writer) append(e Entry) (err error) {
	if e.Serial <= w.Have[e.Stream] {
		return nil
	}

	w.Have[e.Stream] = e.Serial
	w.Newest = max(w.Newest, e.time())
	w.Bytes += e.bytes()
	w.Last, err = entryLog.Append(w.tx, record{Entry: e, Newest: w.Newest})
	return err
}

// Append stores entries in this host's stream.
func (a *Archive) Append(entries ...Entry) error { return a.AppendFrom("", Cursor{}, entries) }

// AppendFrom is like Append for entries that were made from a source, which has been read up to a cursor.
func (a *Archive) AppendFrom(source string, read Cursor, entries []Entry) error {
	if len(entries) == 0 {
		return nil
	}
	return a.appendAll(source, read, entries, (*writer).appendOwn)
}

// Merge stores those entries of another host's page that are new. It writes nothing if there are none.
func (a *Archive) Merge(source string, page Page) error {
	have := a.Have()
	for _, e := range page.Entries {
		if e.Serial > have[e.Stream] {
			return a.appendAll(source, page.Next, page.Entries, (*writer).append)
		}
	}
	return nil
}

func (a *Archive) appendAll(source string, read Cursor, entries []Entry, add func(*writer, Entry) error) error {
	return a.update(func(w *writer) error {
		if source != "" {
			w.Read[source] = read
		}
		for _, e := range entries {
			err := add(w, e)
			if err != nil {
				return err
			}
		}
		return nil
	})
}

const (
	// CheckpointInterval is how often Checkpoint is to be called. A power cut of all hosts makes at most this time unknown.
	CheckpointInterval = 10 * time.Minute
	// maxClockStep is how far a checkpoint advances the age of the entries.
	maxClockStep = 6 * CheckpointInterval
)

// TrackWatches makes every write store how far the watches in progress have come. The next Open makes entries of the last ones.
// Call it before the archive is shared.
func (a *Archive) TrackWatches(inProgress func() []availability.Watch) { a.watches = inProgress }

// Checkpoint stores the watches although no entry is due, and lets the entries age.
func (a *Archive) Checkpoint() error {
	return a.update(func(w *writer) error {
		w.Clock = max(w.Clock, min(time.Now().Unix(), w.Clock+int64(maxClockStep.Seconds())))
		return nil
	})
}

// EnterCluster keeps what the other hosts of an earlier cluster have written from spreading to this one.
func (a *Archive) EnterCluster(id string) error {
	if a.current().Cluster == id {
		return nil
	}
	return a.update(func(w *writer) error {
		if w.Cluster != "" && w.Cluster != id {
			w.Foreign = w.Last
		}
		w.Cluster = id
		return nil
	})
}
