package mirror

import (
	"context"
	"errors"
	"os"
	"path/filepath"
	"testing"
	"time"

	"vmctl/node/replication/ledger"
	"vmctl/node/replication/undo"
	"vmctl/store/bubbletest"
	"vmctl/store/seedtest"
)

// thirdHost returns the same owner with a new, empty replica.
func (p *pair) thirdHost(t *testing.T) *pair {
	third := &pair{replicationFixture: &replicationFixture{t: t, live: p.live, dir: t.TempDir(), replicas: map[string]*undo.Disk{}}}
	for _, name := range names {
		replica, err := undo.Open(filepath.Join(third.dir, name), ledgerDiskSize)
		must(t, err)
		t.Cleanup(func() { replica.Close() })
		third.replicas[name] = replica
	}
	third.startPeer("boot")
	return third
}

func (p *pair) newSeeder() *Seeder {
	options := SeedOptions{Guest: "g", Epoch: 3, Disks: p.opts.Disks, Ledger: p.ownerLedger, RateLimit: func() int64 { return 4 << 20 }}
	s, err := NewSeeder(options, discardLogger())
	must(p.t, err)
	return s
}

// seed runs one connection of a seed, for at most limit.
func (p *pair) seed(s *Seeder, limit time.Duration) error {
	info, err := p.receiver.PrepareForStream()
	must(p.t, err)
	ctx, cancel := context.WithTimeout(context.Background(), limit)
	defer cancel()
	owner, peer := pipe()
	served := make(chan error)
	go func() { served <- p.receiver.Serve(context.Background(), peer) }()
	defer func() { <-served }()
	return s.Copy(ctx, owner, info)
}

// changePair replaces the replica and the Replicator, as a change of pair does.
func (p *pair) changePair(third *pair) {
	p.stop()
	p.dir, p.replicas, p.identity, p.receiver = third.dir, third.replicas, third.identity, third.receiver
	p.serve()
	must(p.t, p.owner.BeforeMirrorJobsChange())
	must(p.t, p.owner.AfterMirrorJobsStart(ledger.ChunksByDisk{"d0": {}, "d1": {}}))
}

func TestSeedBoundsTheFirstResync(t *testing.T) {
	for name, c := range map[string]struct {
		between func(p, third *pair)
		want    int64
	}{
		"only later writes are compared": {func(p, _ *pair) { p.writeChunk(3); p.writeChunk(90) }, 2 * chunkSize},
		"the third host's agent has restarted": {func(p, third *pair) {
			must(p.t, third.receiver.Close())
			third.startPeer("boot")
			p.writeChunk(3)
		}, chunkSize},
		"a second seed copies only the changes": {func(p, third *pair) {
			p.writeChunk(3)
			must(p.t, third.seed(p.newSeeder(), time.Second)) // a full pass takes four seconds
		}, 0},
		"an unfinished seed has followed": {func(p, third *pair) {
			p.writeChunk(3)
			p.ownerLedger.BeginSeedPass(names)
		}, 2 * ledgerDiskSize},
		"the owner's ledger was invalidated": {func(p, _ *pair) { must(p.t, p.ownerLedger.Invalidate("")) }, 2 * ledgerDiskSize},
		"an image of the seed was replaced": {func(p, third *pair) {
			must(p.t, os.WriteFile(filepath.Join(third.dir, "other"), nil, 0o600))
			must(p.t, os.Rename(filepath.Join(third.dir, "other"), filepath.Join(third.dir, "d1")))
		}, ledgerDiskSize},
	} {
		t.Run(name, func(t *testing.T) {
			bubbletest.Test(t, func(t *testing.T) {
				p := newPair(t)
				defer p.stop()
				third := p.thirdHost(t)
				must(t, third.seed(p.newSeeder(), time.Minute))
				if third.receiver.Consistency().Consistent {
					t.Error("a seed counts as consistent")
				}
				expectPhase(p.replicationFixture, InSync)
				c.between(p, third)
				p.changePair(third)
				p.expectResync(c.want, "")
			})
		})
	}
}

// TestSeedUnderWrites interrupts a seed at random while the guest writes. The short resync that follows
// must leave no difference.
func TestSeedUnderWrites(t *testing.T) {
	bubbletest.Test(t, func(t *testing.T) {
		p, random, cuts := newPair(t), seedtest.NewRand(), seedtest.NewRand()
		defer p.stop()
		third, seeder := p.thirdHost(t), p.newSeeder()
		ctx, stopWrites := context.WithCancel(t.Context())
		written := make(chan struct{})
		go func() {
			defer close(written)
			for n := 1; ctx.Err() == nil; n++ {
				if err := p.write(random.IntN(2), []byte{byte(n), byte(n >> 8)}, random.Int64N(ledgerDiskSize-2)); err != nil {
					t.Error(err)
				}
				time.Sleep(50 * time.Millisecond)
			}
		}()
		for {
			err := third.seed(seeder, time.Duration(1+cuts.Int64N(int64(time.Second))))
			if err == nil {
				break
			} else if !errors.Is(err, context.DeadlineExceeded) {
				t.Fatal(err)
			}
		}
		stopWrites()
		<-written
		changed := int64(0)
		for _, name := range names {
			set, _ := p.ownerLedger.ChangedSinceSnapshot(seeder.pass, name)
			for span := range set.ByteRanges(ledgerDiskSize) {
				changed += span.Len()
			}
		}
		if changed == 0 || changed > ledgerDiskSize/2 {
			t.Errorf("%d bytes are left to the resync", changed)
		}
		p.changePair(third)
		p.expectResync(changed, "")
	})
}

func TestSeedFailsIfADiskIsReplaced(t *testing.T) {
	bubbletest.Test(t, func(t *testing.T) {
		p := newPair(t)
		defer p.stop()
		time.AfterFunc(time.Second, func() { _ = p.ownerLedger.Invalidate("a snapshot was restored") })
		if err := p.thirdHost(t).seed(p.newSeeder(), time.Minute); !errors.Is(err, ErrSeedUntracked) {
			t.Error(err)
		}
	})
}
