//go:build long

package mirror

import (
	"bytes"
	"errors"
	"fmt"
	"math/rand/v2"
	"os"
	"path/filepath"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"vmctl/store/bubbletest"
	"vmctl/vm/nbd"
)

func TestResyncSendsOnlyDirtyChunks(t *testing.T) {
	bubbletest.Test(t, func(t *testing.T) {
		const size = 40<<20 + 77
		g := newDegradedRig(t, size, nil)
		must(t, g.write(0, bytes.Repeat([]byte{1}, 3*chunkSize), 20<<20+1)) // spans four chunks
		must(t, g.write(1, []byte("end"), size-3))
		g.live[1].set(make([]byte, 9), 9)
		must(t, (&device{r: g.owner, index: 1}).Discard(9, 9, true))
		g.live[1].set(make([]byte, 5), 1<<20) // the result of the TRIM in QEMU's drivers
		must(t, (&device{r: g.owner, index: 1}).Discard(1<<20, 5, false))
		g.attach()
		s := expectPhase(g, InSync)
		must(t, g.checkEqual())
		const dirtyBytes = 7*chunkSize + 77
		if s.Full || s.Total != dirtyBytes || s.Compared != dirtyBytes || s.Sent > dirtyBytes || s.Sent < dirtyBytes-2*chunkSize || s.Dirty != 0 {
			t.Errorf("a resync of seven chunks and the end: %+v", s)
		}
		g.stop()
	})
}

// Each of these events leaves the replica's content unknown to the owner, and must force a full
// resync.
func TestUnknownReplicaGetsFullResync(t *testing.T) {
	for name, change := range map[string]func(g *replicationFixture){
		"another replica":             func(g *replicationFixture) { must(g.t, g.identity.RotateContentID()) },
		"peer's host went down":       func(g *replicationFixture) { g.beginWrites(); g.openIdentity("other boot") },
		"a replica without identity":  func(g *replicationFixture) { g.identity, g.receiver.opts.StateFile = nil, nil },
		"a mirror that connects anew": func(g *replicationFixture) { g.owner.onConnect(1)() },
		"an image that another one is": func(g *replicationFixture) {
			replaceWithCopy(g.t, filepath.Join(g.dir, names[0]))
			g.openIdentity("boot")
		},
	} {
		t.Run(name, func(t *testing.T) {
			bubbletest.Test(t, func(t *testing.T) {
				g := newDegradedRig(t, 4<<20, nil)
				change(g)
				g.attach()
				if s := expectPhase(g, InSync); !s.Full || s.Total != 8<<20 {
					t.Errorf("%+v", s)
				}
				must(t, g.checkEqual())
				g.stop()
			})
		})
	}
	t.Run("the same replica", func(t *testing.T) { // control case
		bubbletest.Test(t, func(t *testing.T) {
			g := newDegradedRig(t, 4<<20, nil)
			must(t, g.receiver.Close())
			g.openIdentity("boot after a shutdown")
			g.attach()
			if s := expectPhase(g, InSync); s.Full || s.Total != chunkSize {
				t.Errorf("%+v", s)
			}
			g.stop()
		})
	})
}

// replaceWithCopy replaces a file by a copy with a new inode.
func replaceWithCopy(t testing.TB, path string) {
	t.Helper()
	content, err := os.ReadFile(path)
	must(t, err)
	must(t, os.WriteFile(path+".copy", content, 0o600))
	must(t, os.Rename(path+".copy", path))
}

// If the owner's agent is killed while the replica is outdated, the next agent resyncs only the
// written chunks.
func TestKilledWhileDegraded(t *testing.T) {
	bubbletest.Test(t, func(t *testing.T) {
		g := newDegradedRig(t, 20<<20, withDirtyMap(t.TempDir()))
		must(t, g.write(1, []byte("x"), 7<<20))
		g.stop()
		g.opts.ResyncBitmapFile.ReuseExistingFile, g.opts.Outdated = true, true
		g.serve()
		if loaded, missing := g.owner.ResyncBitmapLoaded(); !loaded || len(missing) != 2 {
			t.Errorf("loaded %t, missing %v", loaded, missing)
		}
		g.owner.onConnect(0)()
		g.owner.onConnect(1)()
		must(t, g.write(1, []byte("y"), 9<<20))
		g.attach()
		if s := expectPhase(g, InSync); s.Full || s.Total != 3*chunkSize || s.Sent != s.Total {
			t.Errorf("%+v", s)
		}
		must(t, g.checkEqual())
		g.owner.onConnect(1)() // an unexpected connection
		if s := expectPhase(g, InSync); !s.Full {
			t.Errorf("after another connection: %+v", s)
		}
		g.stop()
	})
}

// A previous agent's dirty map is ignored in each of these cases.
func TestUnusableDirtyMapIsIgnored(t *testing.T) {
	for name, spoil := range map[string]func(t *testing.T, g *replicationFixture){
		"not adopted":   func(t *testing.T, g *replicationFixture) { g.opts.ResyncBitmapFile.ReuseExistingFile = false },
		"another QEMU":  func(t *testing.T, g *replicationFixture) { g.opts.ResyncBitmapFile.QEMUInstanceID = "boot other" },
		"another epoch": func(t *testing.T, g *replicationFixture) { g.opts.Epoch++ },
		"a larger disk": func(t *testing.T, g *replicationFixture) { g.opts.Disks[1].Size++ },
		"missing":       func(t *testing.T, g *replicationFixture) { must(t, os.Remove(g.opts.ResyncBitmapFile.Path)) },
		"cut off": func(t *testing.T, g *replicationFixture) {
			must(t, os.Truncate(g.opts.ResyncBitmapFile.Path, blockSize))
		},
		"damaged header":  func(t *testing.T, g *replicationFixture) { flipBit(t, g.opts.ResyncBitmapFile.Path, 50) },
		"of a bad mirror": func(t *testing.T, g *replicationFixture) {},
	} {
		t.Run(name, func(t *testing.T) {
			bubbletest.Test(t, func(t *testing.T) {
				g := newDegradedRig(t, 4<<20, withDirtyMap(t.TempDir()))
				if name == "of a bad mirror" {
					must(t, g.owner.RequestFullResync())
				}
				g.stop()
				g.opts.ResyncBitmapFile.ReuseExistingFile = true
				g.opts.Disks = append([]Disk(nil), g.opts.Disks...)
				spoil(t, g)
				owner, err := New(g.opts, discardLogger())
				must(t, err)
				if s := owner.State(); s.Dirty != s.Total {
					t.Errorf("%d of %d bytes are known to be dirty", s.Dirty, s.Total)
				}
			})
		})
	}
}

// Links are cut, agents on both hosts are killed and replicas change identity while the guest
// writes and QEMU resends unanswered writes. The replica ends up equal to the disk, and resyncs are
// partial where possible.
func TestReplicaEqualsDiskAfterAgentKills(t *testing.T) {
	var all atomic.Int32
	for seed := range seeds() {
		t.Run(fmt.Sprint(seed), func(t *testing.T) {
			t.Parallel()
			random := rand.New(rand.NewPCG(seed, 7))
			size := 3<<20 + random.IntN(100_000)
			dir := t.TempDir()
			// No peer goes silent here, so the timeout must exceed scheduling delays, which can
			// reach 0.2 s. It must also stay short, because a write without a link waits that long.
			g := newRig(t, size, func(o *Options) { o.AckTimeout = 300 * time.Millisecond; withDirtyMap(dir)(o) })
			g.opts.ResyncBitmapFile.ReuseExistingFile = true
			partial := 0
			for range 8 {
				c := g.attach()
				if random.IntN(3) > 0 {
					g.waitInSync(t)
					if s := g.owner.State(); s.Phase == InSync && !s.Full {
						partial++
					}
				}
				var writers sync.WaitGroup
				for guest := range 4 {
					mine := rand.New(rand.NewPCG(random.Uint64(), 5))
					writers.Go(func() { g.writeWithResend(mine, size, guest, 30) })
				}
				time.Sleep(time.Duration(random.IntN(3000)) * time.Microsecond)
				if random.IntN(2) == 0 {
					c.peer.Close()
				}
				if random.IntN(2) == 0 {
					g.stop()
					time.Sleep(time.Duration(random.IntN(1000)) * time.Microsecond)
					g.opts.Outdated = g.owner.State().Outdated
					g.serve()
					g.owner.onConnect(0)()
					g.owner.onConnect(1)()
				}
				if random.IntN(6) == 0 { // the peer loses power
					g.receiver.Stop()
					g.beginWrites()
					g.openIdentity(fmt.Sprint(random.Uint64()))
					g.corrupt("d0", random.Int64N(int64(size)))
					<-g.last.attachDone // the owner considers the replica in sync until the link ends
				}
				writers.Wait()
			}
			g.waitInSync(t)
			must(t, g.checkEqual())
			g.stop()
			all.Add(int32(partial))
		})
	}
	t.Cleanup(func() {
		if uint64(all.Load()) < seeds() {
			t.Errorf("only %d resyncs were partial", all.Load())
		}
	})
}

// writeWithResend writes like QEMU, which resends a write when the agent is killed.
func (g *replicationFixture) writeWithResend(random *rand.Rand, size, guest, writes int) {
	for range writes {
		off := int64((random.IntN(size/1024/4)*4 + guest) * 1024)
		p := bytes.Repeat([]byte{byte(random.Uint32())}, 1+random.IntN(min(1024, size-int(off))))
		disk := random.IntN(2)
		g.live[disk].set(p, off)
		for {
			g.mu.Lock()
			owner := g.owner
			g.mu.Unlock()
			_, err := (&device{r: owner, index: disk}).WriteAt(p, off)
			if err == nil {
				break
			}
			if !errors.Is(err, nbd.ErrCloseWithoutReply) {
				g.t.Errorf("write: %v", err)
				return
			}
			time.Sleep(100 * time.Microsecond)
		}
	}
}
