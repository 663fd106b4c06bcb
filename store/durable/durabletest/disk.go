package durabletest

import (
	"bytes"
	"errors"
	"fmt"
	"maps"
	"math/rand/v2"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"testing"

	"vmctl/store/durable"
)

// ErrCrashed is returned for every change from the simulated crash on.
var ErrCrashed = errors.New("the process has died")

// CrashSimulator simulates the storage under a directory. It sees every change before it is made,
// and tracks which changes a sync has made durable. A power loss may keep any subset of the others.
// The entries of one directory change in order, as in a journal. There is no order between
// directories, between entries and content, or within content: any 512-byte sector may or may not
// survive.
//
// The simulation can crash at a given change. That change and all later ones are then rejected,
// except that a torn write stores half of its data.
type CrashSimulator struct {
	root        string // paths outside root are treated as tmpfs: their changes are only counted
	DelayChange func() // if set, called before each change to simulate a slow disk

	mu      sync.Mutex
	crashAt int
	torn    bool
	n       int
	crashed bool
	trace   []string
	dirs    map[string]*directory
	open    map[*durable.File]*inode
}

type inode struct {
	dir     bool
	durable []byte
	pending []durable.FileChange
}

// directory holds the durable entries of one directory and the changes since its last sync.
type directory struct {
	names   map[string]*inode
	pending []map[string]*inode // a nil inode means that the entry was removed
}

func (d *directory) entriesAfter(changes int) map[string]*inode {
	names := maps.Clone(d.names)
	for _, change := range d.pending[:changes] {
		for name, node := range change {
			if node == nil {
				delete(names, name)
			} else {
				names[name] = node
			}
		}
	}
	return names
}

// New returns a simulated disk for root, whose existing content is durable. The disk crashes at
// change number crashAt, or only on Crash if crashAt is 0. If torn is set, a write at the crash
// point stores half of its data.
func New(t testing.TB, root string, crashAt int, torn bool) *CrashSimulator {
	t.Helper()
	p := &CrashSimulator{root: root, crashAt: crashAt, torn: torn, dirs: map[string]*directory{}, open: map[*durable.File]*inode{}}
	must(t, filepath.WalkDir(root, func(path string, entry os.DirEntry, err error) error {
		if err != nil {
			return err
		}
		node := &inode{dir: entry.IsDir()}
		if node.dir {
			p.dirs[path] = &directory{names: map[string]*inode{}}
		} else if node.durable, err = os.ReadFile(path); err != nil {
			return err
		}
		if path != root {
			p.dirs[filepath.Dir(path)].names[entry.Name()] = node
		}
		return nil
	}))
	return p
}

// FileSystem returns a durable.FileSystem that reports its changes to the disk.
func (p *CrashSimulator) FileSystem() durable.FileSystem {
	return durable.FileSystem{BeforeChange: p.watch}
}

// ChangeDescriptions returns a description of each change so far.
func (p *CrashSimulator) ChangeDescriptions() []string {
	p.mu.Lock()
	defer p.mu.Unlock()
	return slices.Clone(p.trace)
}

func (p *CrashSimulator) watch(c durable.FileChange) error {
	if p.DelayChange != nil {
		p.DelayChange()
	}
	p.mu.Lock()
	defer p.mu.Unlock()
	if p.crashed {
		return ErrCrashed
	}
	p.n++
	p.trace = append(p.trace, string(c.Kind)+" "+filepath.Base(c.Path))
	if p.n != p.crashAt {
		p.record(c)
		return nil
	}
	p.crashed = true
	if p.torn && c.Kind == durable.Write {
		c.Data = c.Data[:durable.TornWriteLength(c.Data)]
		p.record(c)
		return fmt.Errorf("%w (%w)", ErrCrashed, durable.ErrTornWrite)
	}
	return ErrCrashed
}

// Crash simulates a crash between two changes.
func (p *CrashSimulator) Crash() {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.crashed = true
}

// record adds a change to the model. p.mu must be held.
func (p *CrashSimulator) record(c durable.FileChange) {
	if !strings.HasPrefix(c.Path, p.root+"/") && c.Path != p.root {
		return
	}
	in := p.dirs[filepath.Dir(c.Path)]
	name := filepath.Base(c.Path)
	switch c.Kind {
	case durable.Create:
		node := &inode{}
		p.open[c.File] = node
		in.pending = append(in.pending, map[string]*inode{name: node})
	case durable.Mkdir:
		in.pending = append(in.pending, map[string]*inode{name: {dir: true}})
		p.dirs[c.Path] = &directory{names: map[string]*inode{}}
	case durable.Rename: // only renames within one directory are supported
		in.pending = append(in.pending, map[string]*inode{name: nil, filepath.Base(c.To): in.entriesAfter(len(in.pending))[name]})
	case durable.Remove:
		in.pending = append(in.pending, map[string]*inode{name: nil})
	case durable.SyncDir:
		d := p.dirs[c.Path]
		d.names, d.pending = d.entriesAfter(len(d.pending)), nil
	default:
		node := p.open[c.File]
		if node == nil { // first use, so look the file up by the name it was opened with
			node = in.entriesAfter(len(in.pending))[name]
			p.open[c.File] = node
		}
		if c.Kind == durable.Sync {
			for _, change := range node.pending {
				node.durable = applyTo(node.durable, change)
			}
			node.pending = nil
			return
		}
		c.Data = bytes.Clone(c.Data)
		node.pending = append(node.pending, c)
	}
}

// applyTo returns content with a change applied.
func applyTo(content []byte, c durable.FileChange) []byte {
	resize := func(length int64) {
		if missing := length - int64(len(content)); missing > 0 {
			content = append(content, make([]byte, missing)...)
		}
	}
	switch c.Kind {
	case durable.Write:
		resize(c.Offset + int64(len(c.Data)))
		copy(content[c.Offset:], c.Data)
	case durable.PunchHole: // keeps the length
		clear(content[min(c.Offset, int64(len(content))):min(c.Offset+c.Length, int64(len(content)))])
	case durable.Truncate:
		resize(c.Offset)
		content = content[:c.Offset]
	}
	return content
}

// WriteCrashState writes one possible state after a power loss into a new directory. Seed 0 loses
// all unsynced changes, seed 1 loses none, and other seeds lose a random subset.
func (p *CrashSimulator) WriteCrashState(t testing.TB, seed uint64, newDir string) {
	t.Helper()
	p.mu.Lock()
	defer p.mu.Unlock()
	random := rand.New(rand.NewPCG(seed, 11))
	p.writeCrashDir(t, seed, random, p.root, newDir)
}

func (p *CrashSimulator) writeCrashDir(t testing.TB, seed uint64, random *rand.Rand, dir, into string) {
	t.Helper()
	must(t, os.MkdirAll(into, 0o700))
	d := p.dirs[dir]
	keep := len(d.pending)
	if seed == 0 {
		keep = 0
	} else if seed > 1 {
		keep = random.IntN(keep + 1)
	}
	names := d.entriesAfter(keep)
	for _, name := range slices.Sorted(maps.Keys(names)) {
		node := names[name]
		if node.dir {
			p.writeCrashDir(t, seed, random, filepath.Join(dir, name), filepath.Join(into, name))
			continue
		}
		must(t, os.WriteFile(filepath.Join(into, name), node.crashContent(seed, random), 0o600))
	}
}

// crashContent returns one possible content of the file after a power loss.
func (node *inode) crashContent(seed uint64, random *rand.Rand) []byte {
	content := bytes.Clone(node.durable)
	if seed == 0 {
		return content
	}
	chance := random.IntN(101) // some crashes lose much of a file, others little
	for _, change := range node.pending {
		if seed == 1 {
			content = applyTo(content, change)
			continue
		}
		if change.Kind != durable.Write {
			if random.IntN(100) < chance {
				content = applyTo(content, change)
			}
			continue
		}
		for from := 0; from < len(change.Data); {
			to := min(len(change.Data), from+512-int(change.Offset+int64(from))%512)
			if random.IntN(100) < chance {
				content = applyTo(content, durable.FileChange{Kind: durable.Write, Offset: change.Offset + int64(from), Data: change.Data[from:to]})
			}
			from = to
		}
	}
	return content
}

func must(t testing.TB, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}
