package store

import (
	"bytes"
	"fmt"
	"maps"
	"math/rand/v2"
	"os"
	"path/filepath"
	"strings"
	"sync"
	"syscall"
	"testing"

	"golang.org/x/sys/unix"
)

const sector = 512 // the unit that a disk writes atomically

// event is a system call on the file or, if ack is set, the return of an Update.
type event struct {
	call
	ack  bool
	lost bool // the sync of this write failed; the kernel marks the page clean and never writes it
}

// recording holds the system calls and committed states of a store's run.
type recording struct {
	base   image               // the fully synced file before the run
	states []map[string]string // contents after each transaction

	mu           sync.Mutex
	events       []event
	failMetaSync bool // fail the next sync that follows a meta page write
}

// image is a file's content: data, followed by zeros up to size.
type image struct {
	data []byte
	size int64
}

func (m image) clone() image { return image{bytes.Clone(m.data), m.size} }

// The store survives a power cut at any system call. The test records two sessions and opens every
// image that the disk could hold after a cut. An image has all synced data, plus either a prefix of
// the unsynced writes, torn at any sector, or a random subset of their sectors. The subsets model a
// disk that reorders writes between syncs.
//
// The first session ends with a failed sync of its last meta page, so the second starts from a
// state that is only in the page cache. Under the race detector only one image in seven is checked;
// make sim-long checks all.
func TestPowerCut(t *testing.T) {
	t.Parallel()
	r := record(t)
	path := filepath.Join(memoryDir(t), "cut.db")
	acked, images := r.cutEverywhere(func(m image, acked int, what string) { r.check(t, path, m, acked, what) })
	t.Logf("%d calls, %d transactions, %d images", len(r.events), acked, images)
	if acked < 20 || images < 1000 {
		t.Error("too few transactions or images to prove anything")
	}
}

// After a power cut at any system call of an upgrade, the next start completes it. A step that ran twice would fail.
func TestPowerCutDuringMigrations(t *testing.T) {
	t.Parallel()
	schema := []SchemaMigration{compatibleStep("1"), compatibleStep("2"), compatibleStep("3")}
	path := filepath.Join(memoryDir(t), "cut.db")
	r := newRecording(t, path)
	interpose(t, r.decide, func() { closeTest(t, openTest(t, path, schema...)) })

	_, images := r.cutEverywhere(func(m image, _ int, what string) {
		m.writeTo(t, path)
		db, err := Open(path, Options{Schema: schema})
		if err != nil {
			t.Fatalf("%s: %v", what, err)
		}
		if got := keys(t, db); got != "1 2 3 seed" {
			t.Errorf("%s: rows %s", what, got)
		}
		closeTest(t, db)
	})
	if images < 100 {
		t.Errorf("%d images are too few to prove anything", images)
	}
}

// cutEverywhere visits the images that a power cut can leave, with the number of transactions acknowledged by then.
func (r *recording) cutEverywhere(visit func(m image, acked int, what string)) (acked, images int) {
	random := rand.New(rand.NewPCG(1, 2))
	durable, synced := r.base.clone(), 0
	check := func(m image, format string, args ...any) {
		images++
		if !underRace || images%7 == 0 {
			visit(m, acked, fmt.Sprintf(format, args...))
		}
	}
	for i, e := range r.events {
		pending := r.events[synced : i+1]
		for torn := range sectors(e) + 1 {
			image := durable.clone()
			for j, p := range pending {
				if p.lost {
					continue
				}
				if j == len(pending)-1 {
					image = apply(image, p, func(s int) bool { return s < torn })
				} else {
					image = apply(image, p, nil)
				}
			}
			check(image, "cut in call %d after %d sectors", i, torn)
		}
		for n := range 3 {
			image := durable.clone()
			for _, p := range pending {
				mode := random.IntN(3)
				image = apply(image, p, func(int) bool { return mode == 0 || mode == 1 && random.IntN(2) == 0 })
			}
			check(image, "cut in call %d, random subset %d", i, n)
		}
		if e.ack {
			acked++
		} else if e.isSync() {
			for _, p := range pending {
				if !p.lost {
					durable = apply(durable, p, nil)
				}
			}
			synced = i + 1
		}
	}
	return acked, images
}

func (m image) writeTo(t *testing.T, path string) {
	t.Helper()
	if err := os.WriteFile(path, m.data, 0o600); err != nil {
		t.Fatal(err)
	}
	if err := os.Truncate(path, m.size); err != nil {
		t.Fatal(err)
	}
}

func sectors(e event) int { return len(e.data) / sector }

// apply applies a call to an image. It writes the sectors that keep selects, or all if keep is nil.
func apply(m image, e event, keep func(s int) bool) image {
	if e.nr == unix.SYS_FTRUNCATE && (keep == nil || keep(0)) {
		m.size = max(m.size, e.offset)
	}
	for s := range sectors(e) {
		if keep == nil || keep(s) {
			at := e.offset + int64(s*sector)
			if missing := at + sector - int64(len(m.data)); missing > 0 {
				m.data = append(m.data, make([]byte, missing)...)
			}
			copy(m.data[at:], e.data[s*sector:(s+1)*sector])
		}
	}
	m.size = max(m.size, int64(len(m.data)))
	return m
}

// check opens an image, which must be consistent, accept writes, and hold the last acknowledged
// state or a later one.
func (r *recording) check(t *testing.T, path string, m image, acked int, what string) {
	t.Helper()
	m.writeTo(t, path)
	db, err := Open(path, Options{})
	if err != nil {
		t.Fatalf("%s: %v", what, err)
	}
	now := contents(t, db)
	found := false
	for _, state := range r.states[acked:] {
		found = found || maps.Equal(now, state)
	}
	if !found {
		t.Fatalf("%s: the state matches no transaction from %d on", what, acked)
	}
	if err := db.check(); err != nil {
		t.Fatalf("%s: %v", what, err)
	}
	put(t, db, "after", guest{Name: what})
	if err := db.check(); err != nil {
		t.Fatalf("%s, and one more write: %v", what, err)
	}
	if err := db.Close(); err != nil {
		t.Fatal(err)
	}
}

// newRecording creates a store with one row, from which the recording starts.
func newRecording(t *testing.T, path string) *recording {
	db := openTest(t, path)
	put(t, db, "seed", guest{})
	r := &recording{states: []map[string]string{contents(t, db)}}
	if err := db.Close(); err != nil {
		t.Fatal(err)
	}
	data, err := os.ReadFile(path)
	if err != nil {
		t.Fatal(err)
	}
	r.base = image{data, int64(len(data))}
	return r
}

// record runs and records the two sessions.
func record(t *testing.T) *recording {
	path := filepath.Join(memoryDir(t), "recorded.db")
	r := newRecording(t, path)
	interpose(t, r.decide, func() {
		r.session(t, path, 0, 14)
		// This transaction is not acknowledged itself; the next acknowledgement covers it.
		db := openTest(t, path)
		r.setFailMetaSync(true)
		wantErr(t, db.Update(func(tx *Tx) error { return runTransaction(tx, 14) }), ErrUncertain)
		if err := db.Close(); err != nil {
			t.Error(err)
		}
		r.setFailMetaSync(false)
		r.session(t, path, 15, 24)
	})
	return r
}

func (r *recording) decide(c call) syscall.Errno {
	r.mu.Lock()
	defer r.mu.Unlock()
	if n := len(r.events); r.failMetaSync && n > 0 && c.isSync() {
		if last := &r.events[n-1]; len(last.data) == pageSize && last.offset < 2*pageSize {
			last.lost = true
			return syscall.EIO
		}
	}
	r.events = append(r.events, event{call: c})
	return 0
}

func (r *recording) setFailMetaSync(on bool) {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.failMetaSync = on
}

// acknowledge records that Update has returned, so the state must now be durable.
func (r *recording) acknowledge(state map[string]string) {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.states = append(r.states, state)
	r.events = append(r.events, event{ack: true})
}

func (r *recording) session(t *testing.T, path string, from, to int) {
	db := openTest(t, path)
	if now := contents(t, db); !maps.Equal(now, r.states[len(r.states)-1]) {
		r.acknowledge(now) // the state that the session with the failed sync left
	}
	for i := from; i < to; i++ {
		update(t, db, func(tx *Tx) error { return runTransaction(tx, i) })
		r.acknowledge(contents(t, db))
	}
	if err := db.Close(); err != nil {
		t.Error(err)
	}
}

// runTransaction performs the i-th transaction of a mix of small writes, multi-page writes and
// deletes.
func runTransaction(tx *Tx, i int) error {
	for j := range i%4 + 1 {
		g := guest{Name: fmt.Sprint(i), Blob: bytes.Repeat([]byte{byte(i)}, (i*977+j*313)%6000)}
		if _, err := guests.Put(tx, fmt.Sprint((i*7+j)%11), g); err != nil {
			return err
		}
	}
	if i%3 == 2 {
		rows, err := guests.List(tx, "")
		if err != nil {
			return err
		}
		if err := guests.Delete(tx, rows[i%len(rows)].Key); err != nil {
			return err
		}
	}
	events := NewLog[string]("events")
	if _, err := events.Append(tx, strings.Repeat(fmt.Sprint(i), 50)); err != nil {
		return err
	}
	_, err := events.Trim(tx, 8)
	return err
}
