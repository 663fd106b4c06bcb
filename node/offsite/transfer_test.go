package offsite

import (
	"bytes"
	"context"
	"crypto/rand"
	"errors"
	"io"
	mathrand "math/rand/v2"
	"net"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"vmctl/snapshot"
	"vmctl/snapshot/repository"
	"vmctl/vm/specs"
)

const (
	guestID  = "0b1e9f4c-6f2a-4c57-9d0e-0a3c5e7f9b11"
	pageSize = repository.PageSize
)

// sites is a guest with two disks, its site's store, and the other site's inbox.
type sites struct {
	*testing.T
	disks    [2][]byte
	random   *mathrand.ChaCha8
	local    *snapshot.Store
	inbox    Inbox
	inboxDir string
	traffic  int // in both directions
}

func newStore(t *testing.T, dir string, limit int64) *snapshot.Store {
	r, err := repository.Init(t.Context(), repository.NewQuotaBackend(&repository.DirectoryBackend{Path: dir}, limit), repository.Options{})
	if err != nil {
		t.Fatal(err)
	}
	return snapshot.NewStore(r)
}

func newSites(t *testing.T, diskSize int, limit int64) *sites {
	s := &sites{T: t, random: mathrand.NewChaCha8([32]byte{}), local: newStore(t, t.TempDir(), 1<<40), inboxDir: t.TempDir()}
	s.inbox = Inbox{Store: newStore(t, s.inboxDir, limit), Guest: guestID}
	for i := range s.disks {
		s.disks[i] = make([]byte, diskSize)
		_, _ = s.random.Read(s.disks[i])
	}
	return s
}

func (s *sites) must(err error) {
	s.Helper()
	if err != nil {
		s.Fatal(err)
	}
}

// scatter overwrites pages, each in another block.
func (s *sites) scatter(pages int) {
	for i := range pages {
		_, _ = s.random.Read(s.disks[i%2][(i/2*16+i%16)*pageSize:][:pageSize])
	}
}

type wholeDisk struct{ *bytes.Reader }

func (d wholeDisk) NextDataRange(from int64) (start, end int64, _ error) {
	if from >= d.Size() {
		return 0, 0, io.EOF
	}
	return from, d.Size(), nil
}

func (s *sites) take(id string) snapshot.Snapshot {
	record := snapshot.Record{ID: id + strings.Repeat("2", max(0, 26-len(id))), VM: guestID, Name: "recovery-point", Time: time.Now(), RecoveryPoint: true, Passing: true}
	for i, name := range []string{"root", "data"} {
		record.Disks = append(record.Disks, snapshot.Disk{Name: name, Size: int64(len(s.disks[i]))})
		record.Spec.Disks = append(record.Spec.Disks, specs.Disk{Name: name})
	}
	point, err := s.local.Put(s.Context(), snapshot.PutRequest{
		Record: record, CheckConsistent: func() error { return nil },
		StaticDisk: func(i int) snapshot.SparseReader { return wholeDisk{bytes.NewReader(s.disks[i])} },
	}, func(int64) {})
	s.must(err)
	return point
}

// cutLine counts a connection's bytes, and ends it in the middle of the write that exceeds a limit.
type cutLine struct {
	net.Conn
	left, written int
}

func (c *cutLine) Write(p []byte) (int, error) {
	n, err := c.Conn.Write(p[:min(len(p), c.left)])
	if c.left, c.written = c.left-n, c.written+n; n < len(p) {
		return n, errors.Join(io.ErrClosedPipe, c.Close())
	}
	return n, err
}

// send makes one attempt, on a connection that is cut after the sender has written cutAfter bytes.
func (s *sites) send(point snapshot.Snapshot, cutAfter int) error {
	ctx := s.Context()
	near, far := net.Pipe()
	out, back := &cutLine{Conn: near, left: cutAfter}, &cutLine{Conn: far, left: 1 << 40}
	sender, receiver := NewSession(ctx, out), NewSession(ctx, back)
	sender.Listen(func(Status) {})
	receiver.Listen(func(Status) {})
	var serving sync.WaitGroup
	serving.Go(func() {
		_ = receiver.Serve(ctx, Handler{Offer: func(_ Offer, receive func(Inbox) (Point, error)) error {
			_, err := receive(s.inbox)
			return err
		}})
	})
	err := sender.Send(ctx, Outgoing{Store: s.local, Point: point})
	sender.Close()
	serving.Wait()
	receiver.Close()
	s.traffic += out.written + back.written
	return err
}

const uncut = 1 << 40

func (s *sites) points() []Point {
	contents, err := s.inbox.List(s.Context())
	s.must(err)
	return contents.Points
}

// checkArrived fails unless the newest point has the guest's disks, and the traffic since the last call is within a limit.
func (s *sites) checkArrived(maxTraffic int) {
	s.Helper()
	points := s.points()
	for i, d := range points[len(points)-1].Disks {
		stream, err := s.inbox.Store.OpenDisk(s.Context(), points[len(points)-1].Key, d.Name)
		s.must(err)
		content, err := io.ReadAll(io.NewSectionReader(stream, 0, d.Size))
		if s.must(err); !bytes.Equal(content, s.disks[i]) {
			s.Fatalf("disk %s differs from the guest's", d.Name)
		}
	}
	if s.traffic > maxTraffic {
		s.Errorf("%d bytes have crossed the line, and the limit is %d", s.traffic, maxTraffic)
	}
	s.traffic = 0
}

func TestOnlyChangedPagesTravel(t *testing.T) {
	const size, changed = 4 << 20, 100
	s := newSites(t, size, 1<<40)
	s.must(s.send(s.take("FIRST"), uncut))
	s.checkArrived(2 * size * 102 / 100)

	s.scatter(changed)
	s.must(s.send(s.take("SECOND"), uncut))
	s.checkArrived(changed * pageSize * 102 / 100)

	s.local = newStore(t, t.TempDir(), 1<<40) // after a failover, the sender has no earlier point
	s.scatter(changed)
	s.must(s.send(s.take("THIRD"), uncut))
	s.checkArrived(changed * pageSize * 115 / 100)

	s.disks[0] = append(s.disks[0], make([]byte, 20<<20)...)
	clear(s.disks[1][1<<20:])
	s.must(s.send(s.take("FOURTH"), uncut))
	s.checkArrived(pageSize)
}

func TestTransferResumesAfterEveryCut(t *testing.T) {
	const size, cutAfter = 256 << 10, 70_001
	s := newSites(t, size, 1<<40)
	point, attempts := s.take("FIRST"), 1
	for err := s.send(point, cutAfter); err != nil; err = s.send(point, cutAfter) {
		if attempts++; !errors.Is(err, ErrDisconnected) || attempts > 20 || len(s.points()) > 0 {
			t.Fatalf("attempt %d has left %d points: %v", attempts, len(s.points()), err)
		}
	}
	s.checkArrived(2*size + attempts*(repository.MaxEditSize+pageSize))
	if all, _ := s.inbox.Store.ListOfGuest(t.Context(), guestID); len(all) != 1 {
		t.Errorf("the inbox has %d snapshots for one point", len(all))
	}
}

func TestAnotherPointBuildsOnAnIncompleteOne(t *testing.T) {
	const size = 1 << 20
	s := newSites(t, size, 1<<40)
	if err := s.send(s.take("FIRST"), size*3/2); !errors.Is(err, ErrDisconnected) {
		t.Fatal(err)
	}
	s.local = newStore(t, t.TempDir(), 1<<40)
	s.scatter(4)
	s.must(s.send(s.take("SECOND"), uncut))
	s.checkArrived(2 * size * 105 / 100)
}

func TestSeedIsABaseButNoPoint(t *testing.T) {
	s := newSites(t, 1<<20, 1<<40)
	backup := s.take("BACKUP")
	backup.RecoveryPoint = false
	if s.must(s.inbox.Import(t.Context(), s.local, backup, func(int64) {})); len(s.points()) != 0 {
		t.Error("a seed can be promoted")
	}
	s.scatter(2)
	s.must(s.send(s.take("FIRST"), uncut))
	s.checkArrived(3 * pageSize)
}

func TestPointIsNeverReplaced(t *testing.T) {
	s := newSites(t, 64<<10, 1<<40)
	point, original := s.take("FIRST"), slices.Clone(s.disks[0])
	s.must(s.send(point, uncut))
	s.must(s.send(point, uncut))
	s.scatter(1)
	if err := s.send(s.take("FIRST"), uncut); !errors.As(err, new(Refusal)) || len(s.points()) != 1 {
		t.Errorf("a second point with the same ID: %v", err)
	}
	s.disks[0] = original
	s.checkArrived(uncut)
}

func TestFullReceiverLosesNothing(t *testing.T) {
	const size = 512 << 10
	s := newSites(t, size, 3*size)
	s.must(s.send(s.take("FIRST"), uncut))
	before := s.disks
	s.disks = newSites(t, 20<<20, 0).disks // more than a pack, so that the failure comes before the end
	if err := s.send(s.take("SECOND"), uncut); !errors.As(err, new(Refusal)) || !strings.Contains(err.Error(), "limit") {
		t.Errorf("a point beyond the quota: %v", err)
	}
	s.disks = before
	s.checkArrived(40 << 20)
}

func TestDamagedBlocksAreSentAgain(t *testing.T) {
	s := newSites(t, 2<<20, 1<<40)
	first := s.take("FIRST")
	s.must(s.send(first, uncut))
	packs, _ := filepath.Glob(filepath.Join(s.inboxDir, "packs", "*", "*"))
	for _, pack := range packs {
		data, err := os.ReadFile(pack)
		s.must(err)
		data[len(data)/2]++
		s.must(errors.Join(os.Chmod(pack, 0o600), os.WriteFile(pack, data, 0o600)))
	}
	if broken, err := s.inbox.Store.Scrub(t.Context()); err != nil || len(broken) == 0 {
		t.Fatalf("the scrub has found %v: %v", broken, err)
	}
	if err := s.send(first, uncut); !errors.As(err, new(Refusal)) { // as for a guest that is stopped
		t.Errorf("a damaged point was acknowledged again: %v", err)
	}
	point := s.take("SECOND")
	if err := s.send(point, uncut); err == nil || len(s.points()) != 1 {
		t.Fatalf("a point on a damaged base was acknowledged: %v", err)
	}
	s.must(s.send(point, uncut))
	s.checkArrived(uncut)
}

// FuzzServe gives a receiver messages that no sender would make. It must neither crash nor hang.
func FuzzServe(f *testing.F) {
	f.Add([]byte{2, 4, 0, 1, 4, 0, 9, 3, 1, 5})
	f.Add([]byte{2, 3, 200, 4, 255, 2, 7, 6, 1, 1, 1})
	f.Fuzz(func(t *testing.T, script []byte) {
		s := newSites(t, 8<<10, 1<<30)
		manifest, err := s.local.ManifestOf(t.Context(), s.take(rand.Text()).Key)
		s.must(err)
		ctx, cancel := context.WithCancel(t.Context())
		defer cancel()
		near, far := net.Pipe()
		sender, receiver := NewSession(ctx, near), NewSession(ctx, far)
		receiver.Listen(func(Status) {})
		var tasks sync.WaitGroup
		tasks.Go(func() { _, _ = io.Copy(io.Discard, near) })
		tasks.Go(func() {
			_ = receiver.Serve(ctx, Handler{Offer: func(_ Offer, receive func(Inbox) (Point, error)) error { _, err := receive(s.inbox); return err }})
			receiver.Close()
		})
		for i, b := range script {
			n := int64(int8(script[(i+1)%len(script)]))
			_ = sender.write(message{
				Kind: kind(b % 9), Offer: &Offer{Manifest: manifest}, Part: int(n) / 40, Start: n * 100, Length: n, Level: int(n) % 3, Indexes: []int64{n},
			})
		}
		sender.Close()
		tasks.Wait()
		if len(s.points()) > 0 {
			t.Error("a point has arrived without its data")
		}
	})
}

func TestPointCannotShadowAnother(t *testing.T) {
	s := newSites(t, 4096, 1<<40)
	first := s.take("FIRST")
	s.must(s.send(first, uncut))
	if err := s.send(s.take(first.ID+"A"), uncut); !errors.As(err, new(Refusal)) {
		t.Errorf("a point whose ID begins with that of another: %v", err)
	}
}

func TestRecordsAreLimited(t *testing.T) {
	defer func(limit int) { maxRecordBytes = limit }(maxRecordBytes)
	maxRecordBytes = 100
	s := newSites(t, 4096, 1<<40)
	s.must(s.send(s.take("FIRST"), uncut))
	if err := s.send(s.take("SECOND"), uncut); !errors.As(err, new(Refusal)) || len(s.points()) != 1 {
		t.Errorf("a point beyond the limit of the records: %v", err)
	}
	manifest, err := s.local.ManifestOf(t.Context(), s.take("LARGE").Key)
	s.must(err)
	manifest.Record = append(manifest.Record, bytes.Repeat([]byte(" "), 1<<20)...)
	if _, err := manifest.Decode(); err == nil {
		t.Error("a record of 1 MiB is accepted")
	}
}

func TestCancelledSessionCountsAsCut(t *testing.T) {
	ctx, cancel := context.WithCancel(t.Context())
	near, _ := net.Pipe()
	session := NewSession(ctx, near)
	defer session.Close()
	if cancel(); !errors.Is(session.Err(), ErrDisconnected) {
		t.Errorf("the session has ended with %v", session.Err())
	}
}
