package mirror

import (
	"errors"
	"os"
	"path/filepath"
	"testing"
	"testing/synctest"
	"time"

	"vmctl/snapshot/wire"
)

// newDegradedRig returns a rig whose replica was in sync until its link was cut, and is now
// outdated.
func degraded(t *testing.T, size int, change func(*Options)) *rig {
	t.Helper()
	g := newRig(t, size, change)
	c := g.attach()
	settled(g, InSync)
	c.cut()
	must(t, g.write(0, []byte("outdates"), 3))
	if s := settled(g, Detached); !s.Outdated || s.Dirty != chunkSize {
		t.Fatalf("state %+v", s)
	}
	return g
}

func mapped(dir string) func(*Options) {
	return func(o *Options) { o.Map = MapOptions{Path: filepath.Join(dir, "map"), Instance: "boot qemu"} }
}

// An interrupted full resync resumes where it stopped.
func TestCompareGoesOnAfterACut(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		g := newRig(t, 20<<20, func(o *Options) { o.Rate = func() int64 { return 10 << 20 } })
		c := g.attach()
		time.Sleep(2 * time.Second)
		s := settled(g, Resync)
		if !s.Full || s.Compared < 19<<20 || s.Compared > 25<<20 {
			t.Errorf("2 s at 10 MiB/s: %+v", s)
		}
		c.cut()
		g.attach()
		time.Sleep(2100 * time.Millisecond)
		if s := settled(g, InSync); s.Full || s.Total > 21<<20 {
			t.Errorf("the rest: %+v", s)
		}
		must(t, g.same())
		g.stop()
	})
}

// The resync completes even if a new link is attached before the old link's workers have requeued
// their batches.
func TestLinkThatIsBackTooSoon(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		g := newRig(t, 1<<20, nil)
		hold := make(chan struct{})
		for _, l := range g.live {
			l.slow = func() { <-hold }
		}
		c := g.attach()
		settled(g, Resync)
		c.peer.Close()
		settled(g, Detached)
		g.attach()
		synctest.Wait()
		close(hold)
		settled(g, InSync)
		must(t, g.same())
		g.stop()
	})
}

// beginWrites prepares the replica's identity for a stream.
func (g *rig) wake() {
	g.t.Helper()
	_, err := g.identity.Wake()
	must(g.t, err)
}

// The replica rejects a stream if its identity changed after the owner learned it.
func TestReplicaThatChangesBeforeTheHello(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		g := degraded(t, 1<<20, nil)
		c := &connection{lost: make(chan error, 1)}
		owner, peer := pipe()
		says := Peer{Replica: g.identity.Value(), Holds: true}
		must(t, g.identity.Renew())
		go func() { c.lost <- g.owner.Attach(t.Context(), owner, says) }()
		if err := g.receiver.Serve(t.Context(), peer); !errors.Is(err, errOtherReplica) {
			t.Errorf("Serve: %v", err)
		}
		<-c.lost
		g.stop()
	})
}

// Hello is compatible with the previous release in both directions.
func TestHelloOneVersionBack(t *testing.T) {
	type before struct {
		Guest string
		Epoch uint64
		Disks []DiskInfo
	}
	now := Hello{Guest: "g", Epoch: 7, Disks: []DiskInfo{{Name: "d", Size: 5}}, Replica: []byte("which")}
	body, err := wire.Encode(&now)
	must(t, err)
	var old before
	if must(t, decode(body, &old)); old.Guest != "g" || old.Epoch != 7 || len(old.Disks) != 1 {
		t.Errorf("a peer of the version before takes it for %+v", old)
	}
	body, err = wire.Encode(&old)
	must(t, err)
	var got Hello
	if must(t, decode(body, &got)); got.Guest != "g" || got.Epoch != 7 || got.Replica != nil {
		t.Errorf("from an owner of the version before: %+v", got)
	}
}

// All chunks of a corrupt dirty map block are treated as dirty.
func TestDamagedBlockOfAMap(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const size = 300 << 20 // two blocks per disk
		m := MapOptions{Path: filepath.Join(t.TempDir(), "map"), Instance: "i"}
		disks := []Disk{{Name: "a", Size: size}, {Name: "b", Size: size}}
		made, _, _, err := openMap(m, "g", 1, disks)
		must(t, err)
		w := newWork(disks)
		w.file = made
		must(t, w.file.keep(0, w.disks[0].dirty, 0, len(w.disks[0].dirty)))
		must(t, w.file.keep(1, w.disks[1].dirty, 0, len(w.disks[1].dirty)))
		_, err = w.add(1, 299<<20, 1)
		must(t, err)
		flip(t, m.Path, blockSize*2+77) // the second block of disk a
		m.Load = true
		_, words, _, err := openMap(m, "g", 1, disks)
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
func TestMapThatCannotBeWritten(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		g := degraded(t, 1<<20, mapped(t.TempDir()))
		m := g.owner.work.file
		must(t, m.file.Close())
		must(t, g.write(1, []byte("x"), 5))
		if _, err := os.Stat(g.opts.Map.Path); !errors.Is(err, os.ErrNotExist) {
			t.Errorf("the map is still there: %v", err)
		}
		none, err := os.Open(os.DevNull)
		must(t, err)
		must(t, none.Close())
		m.file, m.dead = none, false
		must(t, os.MkdirAll(filepath.Join(m.path, "stays"), 0o700))
		done := make(chan error, 1)
		go func() { done <- g.write(0, []byte("x"), 900_000) }()
		time.Sleep(time.Second)
		select {
		case err := <-done:
			t.Errorf("acknowledged, unrecorded: %v", err)
		default:
		}
		must(t, os.Remove(filepath.Join(m.path, "stays")))
		must(t, <-done)
		g.stop()
	})
}

func flip(t *testing.T, path string, at int) {
	t.Helper()
	raw, err := os.ReadFile(path)
	must(t, err)
	raw[at] ^= 1
	must(t, os.WriteFile(path, raw, 0o600))
}
