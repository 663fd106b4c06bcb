//go:build long || !race

package repository

import (
	"bytes"
	"context"
	"errors"
	"flag"
	"fmt"
	"maps"
	"math/rand/v2"
	"slices"
	"strings"
	"sync"
	"syscall"
	"testing"
	"time"

	"vmctl/store/durable"
	"vmctl/store/sparse"
)

var rounds = flag.Int("repository.rounds", 12, "schedules of random operations")

// simulation models a backend that two processes share, and the snapshots that it must contain. Any
// file operation may crash its process, find the disk full, or let the other process run first.
type simulation struct {
	t         *testing.T
	random    *rand.Rand
	root      string
	clock     time.Time
	processes [2]*simProcess
	guests    [3][]byte
	committed map[string]modelSnapshot // by name
	uncertain map[string]modelSnapshot // Commit or Remove failed: may be absent, but never damaged
	begun     int
	nested    bool // one process is running in the middle of the other's file operation
	watching  sync.Mutex
	buf       []byte // buffer reused by verify
	log       []string
	counts    map[string]int
}

type simProcess struct {
	w       *simulation
	name    string
	r       *Repository
	writers []*pendingSnapshot

	mu      sync.Mutex
	until   int   // file operations left before failing; -1 for never
	failure error // returned by every operation from then on
}

type pendingSnapshot struct {
	*SnapshotWriter
	modelSnapshot
	name string
}

var errCrash = errors.New("the process has crashed")

func (p *simProcess) open() {
	w := p.w
	backend := &DirectoryBackend{Path: w.root, Files: durable.FileSystem{BeforeChange: p.watch}}
	p.writers = nil
	p.fail(-1, nil)
	p.r = got(Open(w.t.Context(), backend, Options{Threads: 1}))(w.t)
	p.r.process, p.r.now, p.r.packTargetSize = fmt.Sprint(p.name, len(w.log)), func() time.Time { return w.clock }, 2*blockSize
}

func (p *simProcess) watch(c durable.FileChange) error {
	if err := p.fails(); err != nil {
		return err
	}
	if strings.Contains(c.Path, "/"+packsDir) && c.Kind != durable.Remove {
		return nil // packs are uploaded by another goroutine
	}
	w := p.w
	if !w.watching.TryLock() {
		return nil // nested or concurrent: a writer removes packs in parallel
	}
	defer w.watching.Unlock()
	if !w.nested && w.random.IntN(40) == 0 {
		w.nested = true
		defer func() { w.nested = false }()
		for _, other := range w.processes {
			if other != p {
				w.note("meanwhile")
				w.step(other)
			}
		}
	}
	return nil
}

func (p *simProcess) fails() error {
	p.mu.Lock()
	defer p.mu.Unlock()
	if p.until == 0 {
		return p.failure
	}
	if p.until > 0 {
		p.until--
	}
	return nil
}

// fail lets the given number of further file operations succeed, and makes all later ones fail.
func (p *simProcess) fail(after int, failure error) {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.until, p.failure = after, failure
}

func (w *simulation) note(format string, args ...any) {
	what := fmt.Sprintf(format, args...)
	w.log = append(w.log, what)
	w.counts[strings.Fields(what)[0]]++
}

// step makes a process perform a random operation.
func (w *simulation) step(p *simProcess) {
	ctx := w.t.Context()
	switch n := w.random.IntN(100); {
	case n < 20: // a guest writes
		disk := w.guests[w.random.IntN(len(w.guests))]
		at := w.random.IntN(len(disk) - 100)
		copy(disk[at:], noise(w.random.Uint64N(50), 8*w.random.IntN(12)))
		if w.random.IntN(4) == 0 { // whole blocks that other guests share
			at = at / blockSize * blockSize
			copy(disk[at:], noise(w.random.Uint64N(5), blockSize))
		}
	case n < 40:
		w.begin(ctx, p)
	case n < 62:
		w.commit(ctx, p)
	case n < 66:
		if len(p.writers) > 0 {
			w.note("%s aborts %s", p.name, p.writers[0].name)
			_ = p.writers[0].Abort()
			p.writers = p.writers[1:]
		}
	case n < 78:
		names := slices.Sorted(maps.Keys(w.committed))
		if len(names) > 2 {
			name := names[w.random.IntN(len(names))]
			w.note("%s removes %s", p.name, name)
			w.uncertain[name] = w.committed[name]
			delete(w.committed, name)
			err := p.r.Remove(ctx, w.uncertain[name].snapshot.ID)
			if err == nil {
				delete(w.uncertain, name)
			}
			w.handleError(p, err)
		}
	case n < 90:
		done, err := p.r.Prune(ctx)
		w.note("prune by %s: %+v %v", p.name, done, err)
		w.handleError(p, err, ErrPruneRunning)
		w.verify(p.r)
	case n < 92 && !w.nested:
		w.note("hours pass")
		w.clock = w.clock.Add(lockTimeout * time.Duration(w.random.IntN(3)) / 2)
	case n < 95:
		after := w.random.IntN(30)
		w.note("full disk for %s after %d changes", p.name, after)
		p.fail(after, fmt.Errorf("write: %w", syscall.ENOSPC))
	case n < 98:
		after := w.random.IntN(30)
		w.note("crash of %s after %d changes", p.name, after)
		p.fail(after, errCrash)
	default:
		w.note("%s looks", p.name)
		w.verify(p.r)
	}
}

func (w *simulation) begin(ctx context.Context, p *simProcess) {
	guest := w.random.IntN(len(w.guests))
	disk := bytes.Clone(w.guests[guest])
	var parent *Snapshot
	var changed sparse.Ranges
	for _, name := range slices.Sorted(maps.Keys(w.committed)) {
		if one := w.committed[name]; one.guest == guest && w.random.IntN(3) > 0 {
			parent, changed = &one.snapshot, sparse.Ranges{}
			for at := 0; at < len(disk); at += 512 {
				if !bytes.Equal(disk[at:at+512], one.content[at:at+512]) {
					changed = changed.Append(int64(at), int64(at+512))
				}
			}
		}
	}
	w.begun++
	d := &pendingSnapshot{name: fmt.Sprintf("s%03d", w.begun), modelSnapshot: modelSnapshot{guest: guest, content: disk}}
	w.note("%s begins %s", p.name, d.name)
	writer, err := p.r.BeginSnapshot(ctx, parent)
	if err == nil {
		err = writer.AddStream(ctx, "disk", int64(len(disk)), BytesSource(disk), changed)
		if err != nil {
			_ = writer.Abort()
		}
	}
	if err != nil {
		w.handleError(p, err)
		return
	}
	d.SnapshotWriter = writer
	p.writers = append(p.writers, d)
}

func (w *simulation) commit(ctx context.Context, p *simProcess) {
	if len(p.writers) == 0 {
		return
	}
	d := p.writers[0]
	p.writers = p.writers[1:]
	w.uncertain[d.name] = d.modelSnapshot
	s, err := d.Commit(ctx, SnapshotDescription{Name: d.name, Time: w.clock})
	w.note("%s commits %s: %v", p.name, d.name, err)
	if err != nil {
		_ = d.Abort()
		w.handleError(p, err, ErrLockExpired)
		return
	}
	delete(w.uncertain, d.name)
	d.snapshot = s
	w.committed[d.name] = d.modelSnapshot
}

// handleError recovers from an injected failure. Any other error that is not in expected fails the
// test.
func (w *simulation) handleError(p *simProcess, err error, expected ...error) {
	w.t.Helper()
	switch {
	case err == nil || slices.ContainsFunc(expected, func(one error) bool { return errors.Is(err, one) }):
	case errors.Is(err, errCrash):
		p.open()
	case errors.Is(err, ErrFull):
		p.fail(-1, nil)
	default:
		w.fail("%s: %v", p.name, err)
	}
}

func (w *simulation) fail(format string, args ...any) {
	w.t.Helper()
	w.t.Fatalf("%s\nafter: %s", fmt.Sprintf(format, args...), strings.Join(w.log[max(0, len(w.log)-60):], "\n  "))
}

// verify reads every snapshot and compares it with the model.
func (w *simulation) verify(r *Repository) {
	w.t.Helper()
	all, err := r.Snapshots(w.t.Context())
	if err != nil {
		w.fail("%v", err)
	}
	missing := maps.Clone(w.committed)
	for _, one := range all {
		want, known := w.committed[one.Name]
		if !known {
			want, known = w.uncertain[one.Name]
		}
		if !known {
			w.fail("there is %s, which nobody has made, or which was removed", one.Name)
		}
		delete(missing, one.Name)
		stream, err := r.OpenStream(w.t.Context(), one.ID, "disk")
		if err != nil {
			w.fail("%v", err)
		}
		content, err := readStream(stream, w.buf)
		w.buf = content
		if err != nil || !bytes.Equal(content, want.content) {
			w.fail("%s has another content: %v", one.Name, err)
		}
	}
	if len(missing) > 0 {
		w.fail("missing are %v", slices.Sorted(maps.Keys(missing)))
	}
}

// TestRandomOperations checks random operations of two processes that share a backend against a
// model.
func TestRandomOperations(t *testing.T) {
	t.Parallel()
	if testing.Short() {
		*rounds = min(*rounds, 3)
	}
	for seed := range *rounds {
		t.Run(fmt.Sprint("seed=", seed), func(t *testing.T) {
			t.Parallel()
			w := &simulation{
				t: t, random: rand.New(rand.NewPCG(uint64(seed), 3)), root: t.TempDir(), clock: time.Unix(1e9, 0),
				committed: map[string]modelSnapshot{}, uncertain: map[string]modelSnapshot{}, counts: map[string]int{},
			}
			for i := range w.guests {
				w.guests[i] = append(noise(uint64(i), 6*blockSize), make([]byte, 6*blockSize+512)...)
			}
			got(Init(t.Context(), &DirectoryBackend{Path: w.root}, Options{}))(t)
			for i := range w.processes {
				w.processes[i] = &simProcess{w: w, name: string(rune('A' + i))}
				w.processes[i].open()
			}
			for range 300 {
				w.step(w.processes[w.random.IntN(2)])
			}
			// Once all locks have expired, pruning must leave little more than the referenced data.
			last := w.processes[0]
			last.open()
			w.nested = true
			w.clock = w.clock.Add(2 * lockTimeout)
			for range 3 {
				got(last.r.Prune(t.Context()))(t)
			}
			w.verify(last.r)
			found := got(last.r.Check(t.Context(), true))(t)
			if found.Damaged > 0 || len(found.Broken) > 0 {
				w.fail("a check finds %+v", found)
			}
			live := map[Hash]int{}
			for _, s := range got(last.r.Snapshots(t.Context()))(t) {
				for _, p := range s.Parts {
					must(t, last.r.newWalker(func(h Hash, length, _ int) { live[h] = length }).part(t.Context(), p))
				}
			}
			needed := 0
			for _, length := range live {
				needed += length
			}
			if found.Bytes > int64(needed)*4/3+blockSize {
				w.fail("%d bytes are needed, and there are %d", needed, found.Bytes)
			}
			t.Logf("%v; final state %+v", w.counts, found)
		})
	}
}
