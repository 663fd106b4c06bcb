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

// degraded is a rig whose replica was complete until its link was cut, and is
// outdated now.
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

// A compare of everything that is cut off goes on where it was.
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

// A link is back before the workers of the one before have let go of their chunks.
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

// wake makes a stream possible.
func (g *rig) wake() {
	g.t.Helper()
	_, err := g.identity.Wake()
	must(g.t, err)
}

// The owner learned the identity before it sent its Hello; it may have changed.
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

// Hello, one version back and forth.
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

// A block that is damaged stands for chunks that are all dirty.
func TestDamagedBlockOfAMap(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const size = 300 << 20 // two blocks a disk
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
		flip(t, m.Path, blockSize*2+77) // the second block of a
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

// A map that cannot be written is taken away, and one that cannot be taken away
// either holds the write.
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
