package dr

import (
	"bytes"
	"io"
	"net"
	"strings"
	"sync"
	"testing"
	"time"

	"vmctl/node/api"
	"vmctl/node/offsite"
	"vmctl/node/pool"
	"vmctl/node/records"
	"vmctl/node/service/snapshots/snapshotstest"
	"vmctl/snapshot"
	"vmctl/vm/disk"
	"vmctl/vm/specs"
)

// historySite accepts the points of other sites, each of which has one guest of its own name.
type historySite struct {
	*snapshotstest.Host
	t      *testing.T
	dr     *Service
	theirs *snapshot.Store
}

func newHistorySite(t *testing.T) historySite {
	n := snapshotstest.NewHost(t)
	pools, err := pool.Open(n.DB, n.Node, n.StateDir, func(string) {})
	n.Must(err)
	theirs, err := snapshot.NewLocalStore(t.TempDir()).Open(t.Context())
	n.Must(err)
	h := historySite{n, t, New(t.Context(), n.Base, n.DB, Deps{Pools: pools}), theirs}

	for _, name := range []string{"leeds", "york"} {
		source := records.DRSource{Node: n.Node, Pool: specs.LocalPool, KeepDays: 30}
		_, err := h.dr.inboxes.open(t.Context(), name, source, true)
		n.Must(err)
		n.Must(h.dr.sources.Set(name, &source))
		n.Must(h.dr.claims.progress.Set(name, &progress{Name: name, RPO: time.Minute}))
		n.Must(storeClaim(h.dr, name, offsite.Claim{Tenure: offsite.Tenure{Generation: 1, Holder: name}, Stage: offsite.Released, Site: name}))
	}
	return h
}

func (h historySite) wantRefusal(err error, code api.Code, text string) {
	h.t.Helper()
	if snapshotstest.ErrorCode(err) != code || !strings.Contains(err.Error(), text) {
		h.t.Errorf("got %v, want a refusal with %q", err, text)
	}
}

type denseDisk struct{ *bytes.Reader }

func (d denseDisk) NextDataRange(from int64) (start, end int64, _ error) {
	if from >= d.Size() {
		return 0, 0, io.EOF
	}
	return from, d.Size(), nil
}

// send delivers a point with a MiB of new data, whose ID repeats a letter.
func (h historySite) send(guest string, letter rune) error {
	ctx := h.t.Context()
	data := snapshotstest.RandomBytes(uint64(letter), 1<<20)
	record := snapshot.Record{
		ID: strings.Repeat(string(letter), 26), VM: guest, Name: "recovery-point", Time: time.Now(), RecoveryPoint: true, Passing: true,
		Disks: []snapshot.Disk{{Name: "root", Size: 1 << 20}}, Spec: specs.Spec{Name: guest, Disks: []specs.Disk{{Name: "root"}}},
	}
	point, err := h.theirs.Put(ctx, snapshot.PutRequest{
		Record: record, CheckConsistent: func() error { return nil },
		StaticDisk: func(int) snapshot.SparseReader { return denseDisk{bytes.NewReader(data)} },
	}, func(int64) {})
	h.Must(err)

	near, far := net.Pipe()
	sender := offsite.NewSession(ctx, near)
	receiver := offsite.NewSession(ctx, far)
	sender.Listen(func(offsite.Status) {})
	receiver.Listen(func(offsite.Status) {})
	var serving sync.WaitGroup
	serving.Go(func() {
		defer receiver.Close()
		_ = receiver.Serve(ctx, offsite.Handler{Offer: func(offer offsite.Offer, receive func(offsite.Inbox) (offsite.Point, error)) error {
			return h.dr.workerOf(guest).receive(ctx, offer, receive)
		}})
	})
	defer serving.Wait()
	defer sender.Close()
	return sender.Send(ctx, offsite.Outgoing{Store: h.theirs, Point: point})
}

func (h historySite) wantPoints(guest, want string) {
	h.t.Helper()
	points, err := h.dr.Points(h.t.Context(), guest, "")
	h.Must(err)

	got := ""
	for _, point := range points {
		got += point.ID[:1]
		if point.KeptUntil == nil {
			h.t.Errorf("point %s does not say how long it stays", point.ID)
		}
	}
	if got != want {
		h.t.Errorf("%s has the points %s, want %s", guest, got, want)
	}
}

func TestChosenPointsAreRemoved(t *testing.T) {
	h := newHistorySite(t)
	for _, letter := range "ABCDEF" {
		h.Must(h.send("leeds", letter))
	}
	remove := func(o api.DRRemovePointsOptions) error {
		_, err := h.dr.RemovePoints(t.Context(), "leeds", "", o)
		return err
	}

	unpin := h.dr.inboxes.pin(strings.Repeat("F", 26))
	h.wantRefusal(remove(api.DRRemovePointsOptions{After: "A"}), api.Conflict, "in use")
	unpin()
	h.wantRefusal(remove(api.DRRemovePointsOptions{Points: []string{""}}), api.Usage, "missing")
	h.wantRefusal(remove(api.DRRemovePointsOptions{Points: []string{"B", "X"}}), api.NotFound, "no recovery point")
	h.wantRefusal(remove(api.DRRemovePointsOptions{After: "B", Before: "E"}), api.Unsafe, "no point would remain")
	h.wantPoints("leeds", "ABCDEF")

	result, err := h.dr.RemovePoints(t.Context(), "leeds", "", api.DRRemovePointsOptions{Before: "B", Points: []string{"c"}, After: "D"})
	h.Must(err)
	h.wantPoints("leeds", "BD")
	if newest := h.dr.Copies()[0].Point; result.FreedBytes < 4<<20 || newest[0] != 'D' {
		t.Errorf("%d bytes were freed, and the status names point %s", result.FreedBytes, newest)
	}

	h.Must(h.send("leeds", 'G'))
	h.wantPoints("leeds", "BDG")
}

func TestSourceCannotRemovePoints(t *testing.T) {
	withShop(t, func(t *testing.T, s shop) {
		s.claim(1, offsite.Held, true)
		_, err := s.dr.RemovePoints(t.Context(), "till", "", api.DRRemovePointsOptions{After: "A"})
		s.WantRefusal(err, api.Conflict, "only site hq")
	})
}

func TestHistoryLeavesRoomForPromotions(t *testing.T) {
	h := newHistorySite(t)
	h.Must(h.send("leeds", 'A'))
	h.Must(h.send("york", 'B'))
	st, err := h.dr.claims.standingOf("leeds")
	h.Must(err)
	reserve, err := h.dr.promotionReserve(t.Context(), st, offsite.Offer{})
	if err != nil || reserve>>20 != 4 {
		t.Errorf("%d bytes are reserved for two guests of a MiB, each with a MiB of metadata: %v", reserve, err)
	}

	// The other site's guest now needs more than is free, which its history has taken.
	_, total, err := disk.FileSystemSpace(h.StateDir)
	h.Must(err)
	large := pointFootprint{data: total, diskSizes: map[string]int64{specs.LocalPool: total}}
	h.dr.inboxes.intakeOf("york").footprint.Store(&footprint{measured: time.Now().Add(time.Hour), dir: h.StateDir, history: 2 * total, points: []pointFootprint{large}})
	err = h.send("leeds", 'C')
	if err == nil || !strings.Contains(err.Error(), "no room") {
		t.Errorf("a point that takes the room of a promotion: %v", err)
	}
	if hint := api.AsError(errNoRoom(st, reserve, err)).Hint; strings.Contains(hint, "--limit") {
		t.Errorf("the hint names a limit that is not set: %s", hint)
	}

	h.dr.inboxes.intakeOf("york").footprint.Store(nil)
	h.Must(h.send("leeds", 'D'))
	h.wantPoints("leeds", "AD")
}

func TestReserveFor(t *testing.T) {
	till := func(bytes int64) need { return need{guest: "till", bytes: bytes} }
	db := func(bytes int64) need { return need{guest: "db", bytes: bytes} }
	for name, test := range map[string]struct {
		needs []need
		want  int64
	}{
		"all guests count":               {[]need{till(10), db(20), till(15)}, 35},
		"a wiped guest keeps its room":   {[]need{till(60), till(1)}, 60},
		"a bloated guest keeps its room": {[]need{till(10), db(80), till(30)}, 90},
		"a guest that could never fit":   {[]need{db(200), till(10)}, 10},
	} {
		if got := reserveFor(test.needs, 100); got != test.want {
			t.Errorf("%s: %d are reserved, want %d", name, got, test.want)
		}
	}
}

func TestHomeSiteKeepsAHistory(t *testing.T) {
	now := offsite.Clock{Wall: time.Date(2027, 1, 1, 12, 30, 0, 0, time.UTC)}
	points := make([]offsite.Point, 4)
	for i, letter := range "ABCD" {
		points[i].ID = string(letter)
		points[i].Received = now.Wall
	}

	for isTight, want := range map[bool]string{false: "ABCD", true: "AD"} {
		if got := strings.Join(keptAtHome(points, isTight, now), ""); got != want {
			t.Errorf("short of space %t: %s stay, want %s", isTight, got, want)
		}
	}
}
