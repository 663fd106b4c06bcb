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

	"vmctl/snapshot/durable"
)

var rounds = flag.Int("repository.rounds", 12, "schedules of random operations")

// simulation models a backend that two processes share, and the snapshots that it must contain. Any
// file operation may crash its process, find the disk full, or let the other process run first.
type world struct {
	t         *testing.T
	random    *rand.Rand
	root      string
	clock     time.Time
	processes [2]*player
	guests    [3][]byte
	there     map[string]kept // by name
	maybe     map[string]kept // Commit or Remove failed: may be absent, but never damaged
	made      int
	deep      bool // inside an interleaved operation
	watching  sync.Mutex
	read      []byte // buffer reused by verify
	log       []string
	counts    map[string]int
}

type player struct {
	w       *world
	name    string
	r       *Repository
	writers []*draft

	mu      sync.Mutex
	until   int   // file operations left before failing; -1 for never
	failure error // returned by every operation from then on
}

type draft struct {
	*Writer
	kept
	name string
}

var errCrash = errors.New("the process has crashed")

func (p *player) open() {
	w := p.w
	place := &Directory{Path: w.root, Files: durable.Files{Watch: p.watch}}
	p.writers = nil
	p.fail(-1, nil)
	p.r = got(Open(w.t.Context(), place, Options{Threads: 1}))(w.t)
	p.r.process, p.r.now, p.r.pack = fmt.Sprint(p.name, len(w.log)), func() time.Time { return w.clock }, 2*blockSize
}

func (p *player) watch(c durable.Change) error {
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
	if !w.deep && w.random.IntN(40) == 0 {
		w.deep = true
		defer func() { w.deep = false }()
		for _, other := range w.processes {
			if other != p {
				w.note("meanwhile")
				w.step(other)
			}
		}
	}
	return nil
}

func (p *player) fails() error {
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

// fail makes all file operations fail once another after operations have succeeded.
func (p *player) fail(after int, failure error) {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.until, p.failure = after, failure
}

func (w *world) note(format string, args ...any) {
	what := fmt.Sprintf(format, args...)
	w.log = append(w.log, what)
	w.counts[strings.Fields(what)[0]]++
}

// step makes a process perform a random operation.
func (w *world) step(p *player) {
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
		names := slices.Sorted(maps.Keys(w.there))
		if len(names) > 2 {
			name := names[w.random.IntN(len(names))]
			w.note("%s removes %s", p.name, name)
			w.maybe[name] = w.there[name]
			delete(w.there, name)
			err := p.r.Remove(ctx, w.maybe[name].snapshot.ID)
			if err == nil {
				delete(w.maybe, name)
			}
			w.ended(p, err)
		}
	case n < 90:
		done, err := p.r.Prune(ctx)
		w.note("prune by %s: %+v %v", p.name, done, err)
		w.ended(p, err, ErrBusy)
		w.verify(p.r)
	case n < 92 && !w.deep:
		w.note("hours pass")
		w.clock = w.clock.Add(patience * time.Duration(w.random.IntN(3)) / 2)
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

func (w *world) begin(ctx context.Context, p *player) {
	guest := w.random.IntN(len(w.guests))
	disk := bytes.Clone(w.guests[guest])
	var parent *Snapshot
	var changed Extents
	for _, name := range slices.Sorted(maps.Keys(w.there)) {
		if one := w.there[name]; one.guest == guest && w.random.IntN(3) > 0 {
			parent, changed = &one.snapshot, Extents{}
			for at := 0; at < len(disk); at += 512 {
				if !bytes.Equal(disk[at:at+512], one.content[at:at+512]) {
					changed = changed.add(int64(at), int64(at+512))
				}
			}
		}
	}
	w.made++
	d := &draft{name: fmt.Sprintf("s%03d", w.made), kept: kept{guest: guest, content: disk}}
	w.note("%s begins %s", p.name, d.name)
	writer, err := p.r.Begin(ctx, parent)
	if err == nil {
		err = writer.Stream(ctx, "disk", int64(len(disk)), BytesSource(disk), changed)
		if err != nil {
			_ = writer.Abort()
		}
	}
	if err != nil {
		w.ended(p, err)
		return
	}
	d.Writer = writer
	p.writers = append(p.writers, d)
}

func (w *world) commit(ctx context.Context, p *player) {
	if len(p.writers) == 0 {
		return
	}
	d := p.writers[0]
	p.writers = p.writers[1:]
	w.maybe[d.name] = d.kept
	s, err := d.Commit(ctx, Description{Name: d.name, Time: w.clock})
	w.note("%s commits %s: %v", p.name, d.name, err)
	if err != nil {
		_ = d.Abort()
		w.ended(p, err, ErrOverdue)
		return
	}
	delete(w.maybe, d.name)
	d.snapshot = s
	w.there[d.name] = d.kept
}

// handleError recovers from an injected failure. Any other error that is not in expected fails the
// test.
func (w *world) ended(p *player, err error, fine ...error) {
	w.t.Helper()
	switch {
	case err == nil || slices.ContainsFunc(fine, func(one error) bool { return errors.Is(err, one) }):
	case errors.Is(err, errCrash):
		p.open()
	case errors.Is(err, ErrFull):
		p.fail(-1, nil)
	default:
		w.fail("%s: %v", p.name, err)
	}
}

func (w *world) fail(format string, args ...any) {
	w.t.Helper()
	w.t.Fatalf("%s\nafter: %s", fmt.Sprintf(format, args...), strings.Join(w.log[max(0, len(w.log)-60):], "\n  "))
}

// verify reads every snapshot and compares it with the model.
func (w *world) verify(r *Repository) {
	w.t.Helper()
	all, err := r.Snapshots(w.t.Context())
	if err != nil {
		w.fail("%v", err)
	}
	missing := maps.Clone(w.there)
	for _, one := range all {
		want, known := w.there[one.Name]
		if !known {
			want, known = w.maybe[one.Name]
		}
		if !known {
			w.fail("there is %s, which nobody has made, or which was removed", one.Name)
		}
		delete(missing, one.Name)
		stream, err := r.OpenStream(w.t.Context(), one.ID, "disk")
		if err != nil {
			w.fail("%v", err)
		}
		content, err := whole(stream, w.read)
		w.read = content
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
			w := &world{
				t: t, random: rand.New(rand.NewPCG(uint64(seed), 3)), root: t.TempDir(), clock: time.Unix(1e9, 0),
				there: map[string]kept{}, maybe: map[string]kept{}, counts: map[string]int{},
			}
			for i := range w.guests {
				w.guests[i] = append(noise(uint64(i), 6*blockSize), make([]byte, 6*blockSize+512)...)
			}
			got(Init(t.Context(), &Directory{Path: w.root}, Options{}))(t)
			for i := range w.processes {
				w.processes[i] = &player{w: w, name: string(rune('A' + i))}
				w.processes[i].open()
			}
			for range 300 {
				w.step(w.processes[w.random.IntN(2)])
			}
			// Once all locks have expired, pruning must leave little more than the referenced data.
			last := w.processes[0]
			last.open()
			w.deep = true
			w.clock = w.clock.Add(2 * patience)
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
					must(t, last.r.walker(func(h Hash, length, _ int) { live[h] = length }).part(t.Context(), p))
				}
			}
			needed := 0
			for _, length := range live {
				needed += length
			}
			if found.Bytes > int64(needed)*4/3+blockSize {
				w.fail("%d bytes are needed, and there are %d", needed, found.Bytes)
			}
			t.Logf("%v; left are %+v", w.counts, found)
		})
	}
}
