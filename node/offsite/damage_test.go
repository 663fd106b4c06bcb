package offsite

import (
	"bytes"
	"context"
	"errors"
	"net"
	"slices"
	"sync"
	"testing"

	"vmctl/snapshot"
	"vmctl/snapshot/repository"
	"vmctl/snapshot/repository/damagetest"
)

func (s *sites) restartReceiver(spares repository.SpareFunc) {
	options := repository.Options{PrunesBelowDamage: true, FindSpare: spares}
	r, err := repository.Open(s.Context(), &repository.DirectoryBackend{Path: s.inboxDir}, options)
	s.must(err)
	s.inbox.Store = snapshot.NewStore(r)
}

// connectTo returns a session whose other end has the handler.
func (s *sites) connectTo(h Handler) *Session {
	near, far := net.Pipe()
	ours, theirs := NewSession(s.Context(), near), NewSession(s.Context(), far)
	ours.Listen(func(Status) {})
	theirs.Listen(func(Status) {})
	var serving sync.WaitGroup
	serving.Go(func() { _ = theirs.Serve(s.Context(), h) })
	s.Cleanup(func() {
		ours.Close()
		theirs.Close()
		serving.Wait()
	})
	return ours
}

// sparesOf asks the sender on a session about a guest.
func (s *sites) sparesOf(guest string) repository.SpareFunc {
	return s.connectForSpares(guest).ReadSpare
}

func (s *sites) connectForSpares(guest string) *Session {
	return s.connectTo(Handler{Spare: func(ref repository.BlockRef) ([]byte, error) {
		ref.Guest = guest
		return s.local.Repository().ReadSpareOfGuest(s.Context(), ref)
	}})
}

// sendHistory sends two points, and returns their disks by ID.
func (s *sites) sendHistory() map[string][2][]byte {
	history := map[string][2][]byte{}
	for _, id := range []string{"FIRST", "SECOND"} {
		s.scatter(2)
		point := s.take(id)
		s.must(s.send(point, uncut))
		history[point.ID] = [2][]byte{slices.Clone(s.disks[0]), slices.Clone(s.disks[1])}
	}
	return history
}

// countIntact counts the points that can be read. A point that has wrong data, or fails without naming damage, ends the test.
func (s *sites) countIntact(ctx context.Context, history map[string][2][]byte) (count int) {
	s.inbox.Store.Repository().DropCache()
	for _, point := range s.points() {
		isIntact := true
		for i, d := range point.Disks {
			content := make([]byte, d.Size)
			stream, err := s.inbox.Store.OpenDisk(ctx, point.Key, d.Name)
			if err == nil {
				_, err = stream.ReadAt(content, 0)
			}
			if errors.Is(err, repository.ErrDamaged) {
				isIntact = false
			} else if err != nil || !bytes.Equal(content, history[point.ID][i]) {
				s.Fatalf("disk %s of point %s is wrong: %v", d.Name, point.ID, err)
			}
		}
		if isIntact {
			count++
		}
	}
	return count
}

func TestDamageSweepOfAReceiver(t *testing.T) {
	const size = 192 << 10
	sample := newSites(t, size, 1<<40)
	sample.sendHistory()

	t.Run("spares repair all points", func(t *testing.T) {
		damagetest.Sweep(t, sample.inboxDir, func(t *testing.T, fault damagetest.Fault) {
			s := newSites(t, size, 1<<40)
			history := s.sendHistory()
			fault.Apply(t, s.inboxDir)
			want := len(history)
			if fault.Kind == "snapshots" {
				want--
			}

			s.restartReceiver(s.sparesOf(guestID))
			before := s.countIntact(t.Context(), history)
			_, err := s.inbox.Store.Repository().Check(t.Context(), false)
			s.must(err)
			s.restartReceiver(nil)
			after := s.countIntact(t.Context(), history)
			if before != want || after != want {
				t.Errorf("%d points can be read with spares, and %d after the repair; want %d", before, after, want)
			}
		})
	})

	t.Run("without spares the next point is whole", func(t *testing.T) {
		damagetest.Sweep(t, sample.inboxDir, func(t *testing.T, fault damagetest.Fault) {
			s := newSites(t, size, 1<<40)
			s.restartReceiver(s.connectTo(Handler{}).ReadSpare) // which refuses
			history := s.sendHistory()
			fault.Apply(t, s.inboxDir)
			s.countIntact(t.Context(), history)

			s.scatter(1)
			point := s.take("THIRD")
			if s.send(point, uncut) != nil { // the first attempt shows what the base lacks
				s.must(s.send(point, uncut))
			}
			s.restartReceiver(nil)
			s.checkArrived(uncut)
		})
	})
}

func TestSiteGetsNoSpareOfAnotherGuest(t *testing.T) {
	s := newSites(t, 192<<10, 1<<40)
	history := s.sendHistory()
	damagetest.RotLargestPack(t, s.inboxDir)
	s.restartReceiver(s.sparesOf("another guest"))
	if count := s.countIntact(t.Context(), history); count != 0 {
		t.Errorf("%d points were read with another guest's blocks", count)
	}
}
