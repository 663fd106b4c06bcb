package mirror

import (
	"errors"
	"os"
	"path/filepath"
	"testing"
	"testing/synctest"
	"time"

	"vmctl/store/bubbletest"
)

// newDegradedRig returns an owner and a peer whose replica was in sync until the link was cut, and
// is now outdated.
func newDegradedRig(t *testing.T, size int, change func(*Options)) *replicationFixture {
	t.Helper()
	g := newRig(t, size, change)
	c := g.attach()
	expectPhase(g, InSync)
	c.cut()
	must(t, g.write(0, []byte("outdates"), 3))
	if s := expectPhase(g, Detached); !s.Outdated || s.Dirty != chunkSize {
		t.Fatalf("state %+v", s)
	}
	return g
}

func withDirtyMap(dir string) func(*Options) {
	return func(o *Options) {
		o.ResyncBitmapFile = ResyncBitmapFileOptions{Path: filepath.Join(dir, "map"), QEMUInstanceID: "boot qemu"}
	}
}

// An interrupted full resync resumes where it stopped.
func TestResyncResumesAfterLinkCut(t *testing.T) {
	bubbletest.Test(t, func(t *testing.T) {
		g := newRig(t, 20<<20, func(o *Options) { o.RateLimit = func() int64 { return 10 << 20 } })
		g.fillHoles()
		c := g.attach()
		time.Sleep(2 * time.Second)
		s := expectPhase(g, Resync)
		if !s.Full || s.Compared < 19<<20 || s.Compared > 25<<20 {
			t.Errorf("2 s at 10 MiB/s: %+v", s)
		}
		c.cut()
		g.attach()
		time.Sleep(2100 * time.Millisecond)
		if s := expectPhase(g, InSync); s.Full || s.Total > 21<<20 {
			t.Errorf("the resumed resync is full or too large: %+v", s)
		}
		must(t, g.checkEqual())
		g.stop()
	})
}

// The resync completes even if a new link is attached before the old link's workers have requeued
// their batches.
func TestReattachWhileOldWorkersRun(t *testing.T) {
	bubbletest.Test(t, func(t *testing.T) {
		g := newRig(t, 1<<20, nil)
		hold := make(chan struct{})
		for _, l := range g.live {
			l.slow = func() { <-hold }
		}
		c := g.attach()
		expectPhase(g, Resync)
		c.peer.Close()
		expectPhase(g, Detached)
		g.attach()
		synctest.Wait()
		close(hold)
		expectPhase(g, InSync)
		must(t, g.checkEqual())
		g.stop()
	})
}

// beginWrites prepares the replica's identity for a stream.
func (g *replicationFixture) beginWrites() {
	g.t.Helper()
	_, err := g.identity.MarkDirty()
	must(g.t, err)
}

// The replica rejects a stream if its identity changed after the owner learned it.
func TestIdentityChangeBeforeHello(t *testing.T) {
	bubbletest.Test(t, func(t *testing.T) {
		g := newDegradedRig(t, 1<<20, nil)
		c := &connection{attachErr: make(chan error, 1)}
		owner, peer := pipe()
		info := ReplicaInfo{Replica: g.identity.ContentID()}
		must(t, g.identity.RotateContentID())
		go func() { c.attachErr <- g.owner.AttachStream(t.Context(), owner, info) }()
		if err := g.receiver.Serve(t.Context(), peer); !errors.Is(err, errIdentityMismatch) {
			t.Errorf("Serve: %v", err)
		}
		<-c.attachErr
		g.stop()
	})
}

// All chunks of a corrupt dirty map block are treated as dirty.
func TestCorruptDirtyMapBlock(t *testing.T) {
	bubbletest.Test(t, func(t *testing.T) {
		const size = 300 << 20 // two blocks per disk
		m := ResyncBitmapFileOptions{Path: filepath.Join(t.TempDir(), "map"), QEMUInstanceID: "i"}
		disks := []Disk{{Name: "a", Size: size}, {Name: "b", Size: size}}
		made, _, _, err := openDirtyMap(m, "g", 1, disks)
		must(t, err)
		w := newResyncBitmap(disks)
		w.file = made
		must(t, w.file.store(0, w.disks[0].dirty, 0, len(w.disks[0].dirty)))
		must(t, w.file.store(1, w.disks[1].dirty, 0, len(w.disks[1].dirty)))
		_, err = w.add(1, 299<<20, 1)
		must(t, err)
		flipBit(t, m.Path, blockSize*2+77) // the second block of disk a
		m.ReuseExistingFile = true
		_, words, _, err := openDirtyMap(m, "g", 1, disks)
		must(t, err)
		for disk, all := range words {
			for word, got := range all {
				want := uint64(0)
				switch {
				case disk == 0 && word >= blockWords:
					want = ^uint64(0)
				case disk == 1 && word == 299*16/64:
					want = 1 << (299 * 16 % 64)
				}
				if got != want {
					t.Fatalf("disk %d, word %d: %x, want %x", disk, word, got, want)
				}
			}
		}
	})
}

// A dirty map that cannot be written is removed. If it cannot be removed either, the guest write
// blocks.
func TestUnwritableDirtyMap(t *testing.T) {
	bubbletest.Test(t, func(t *testing.T) {
		g := newDegradedRig(t, 1<<20, withDirtyMap(t.TempDir()))
		m := g.owner.bitmap.file
		must(t, m.file.Close())
		must(t, g.write(1, []byte("x"), 5))
		if _, err := os.Stat(g.opts.ResyncBitmapFile.Path); !errors.Is(err, os.ErrNotExist) {
			t.Errorf("the dirty map file was not removed: %v", err)
		}
		none, err := os.Open(os.DevNull)
		must(t, err)
		must(t, none.Close())
		m.file, m.invalid = none, false
		must(t, os.MkdirAll(filepath.Join(m.path, "stays"), 0o700))
		done := make(chan error, 1)
		go func() { done <- g.write(0, []byte("x"), 900_000) }()
		time.Sleep(time.Second)
		select {
		case err := <-done:
			t.Errorf("the write completed without being recorded in the dirty map: %v", err)
		default:
		}
		must(t, os.Remove(filepath.Join(m.path, "stays")))
		must(t, <-done)
		g.stop()
	})
}

func flipBit(t *testing.T, path string, at int) {
	t.Helper()
	raw, err := os.ReadFile(path)
	must(t, err)
	raw[at] ^= 1
	must(t, os.WriteFile(path, raw, 0o600))
}
