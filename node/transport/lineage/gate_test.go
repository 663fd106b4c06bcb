package lineage

import (
	"cmp"
	"errors"
	"os"
	"path/filepath"
	"testing"
	"time"

	"vmctl/ha/wire"
	"vmctl/node/protocol"
	"vmctl/node/task"
	"vmctl/node/transport"
	"vmctl/store"
	"vmctl/store/bubbletest"
)

func openDB(t *testing.T) *store.DB {
	db, err := store.Open(filepath.Join(t.TempDir(), "db"), store.Options{})
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { db.Close() })
	return db
}

func start(t *testing.T, db *store.DB, place Place) *Gate {
	return startWith(t, db, place, Options{})
}

func startWith(t *testing.T, db *store.DB, place Place, options Options) *Gate {
	g := New(db, options)
	if err := g.Start(place, true); err != nil {
		t.Fatal(err)
	}
	return g
}

func runFor(t *testing.T, g *Gate, d time.Duration) {
	defer task.Start(t.Context(), g.Run)()
	<-time.After(d)
}

// TestAdmit shows hosts named b to a gate, which restarts after each.
func TestAdmit(t *testing.T) {
	bubbletest.Test(t, func(t *testing.T) {
		db := openDB(t)
		for _, step := range []struct {
			what         string
			installation uint64
			runs         []wire.Run
			standing     Standing
			want         string
		}{
			{"the first run", 0, []wire.Run{{ID: 1, Pulse: 9}}, Trusted, ""},
			{"a snapshot of that run", 0, []wire.Run{{ID: 1, Pulse: 8}, {ID: 2, Pulse: 9}}, Trusted, "copied"},
			{"a move", 0, []wire.Run{{ID: 1, Pulse: 9}, {ID: 3, Pulse: 10}}, Moved, CodeConfirmed},
			{"a restart", 0, []wire.Run{{ID: 1, Pulse: 9}, {ID: 4, Pulse: 10}}, Trusted, ""},
			{"a clone from before the restart", 0, []wire.Run{{ID: 1, Pulse: 9}, {ID: 5, Pulse: 99}}, Trusted, "copied"},
			{"an earlier release", 0, nil, Trusted, ""},
			{"a new host", 2, []wire.Run{{ID: 6, Pulse: 1}}, Trusted, ""},
			{"the former host", 0, nil, Trusted, "replaced"},
		} {
			g, refusal := start(t, db, Place{}), new(wire.RefusedError)
			_, _, err := g.Admit(transport.Remote{
				Cluster: "shop", Name: "b", Installation: step.installation, Serial: string(rune('a' + step.installation)),
				Lineage: &wire.Lineage{Runs: step.runs, Standing: string(step.standing)},
			})
			if errors.As(err, &refusal); refusal.Code != step.want || (err == nil) != (step.want == "") {
				t.Errorf("%s: got %v, want the code %q", step.what, err, step.want)
			}
			runFor(t, g, time.Second)
		}
	})
}

// TestPowerCutsLeaveNoDoubt checks that a voter descends from all that it has shown, however often it was cut off since.
func TestPowerCutsLeaveNoDoubt(t *testing.T) {
	bubbletest.Test(t, func(t *testing.T) {
		db := openDB(t)
		g := start(t, db, Place{File: "1"})
		runFor(t, g, 3*time.Minute)
		seen := g.Lineage(transport.Remote{}).Runs[0]
		if seen.Pulse < 3 {
			t.Errorf("after three minutes, the run is %+v", seen)
		}
		for range 2 * maxRuns {
			if g = start(t, db, Place{File: "1"}); !descends(g.Lineage(transport.Remote{}).Runs, seen) || g.Standing() != Trusted {
				t.Fatalf("%+v does not descend from %+v", g.Lineage(transport.Remote{}), seen)
			}
		}
	})
}

func TestStandingAtANewPlace(t *testing.T) {
	for _, c := range []struct {
		now     Place
		stopped bool
		want    Standing
	}{
		{Place{File: "1", Machine: "x", NICs: []string{"n2", "n3"}}, false, Trusted}, {Place{}, false, Trusted}, {Place{File: "2"}, false, Copied},
		{Place{File: "2"}, true, Moved}, {Place{Machine: "y"}, false, Moved}, {Place{File: "1", Machine: "x", NICs: []string{"n3"}}, false, Moved},
	} {
		before := Place{File: "1", Machine: "x", NICs: []string{"n1", "n2"}}
		if got := (ownRecord{Place: before, Stopped: c.stopped}).standingAt(c.now); got != c.want {
			t.Errorf("%+v: got %q", c, got)
		}
	}
}

// link is a connection between two gates.
type link struct{ client, server wire.Progress }

// connect performs the handshake of a node with a voter named w.
func connect(client *Gate, name string, server *Gate) (l link, err error) {
	to := transport.Remote{Cluster: "shop", Name: "w", Serial: "w", Lineage: server.Lineage(transport.Remote{}), Began: time.Now().Add(1)}
	from := transport.Remote{Cluster: "shop", Name: name, Serial: name, Lineage: client.Lineage(to), Began: to.Began}
	if _, l.server, err = server.Admit(from); err == nil {
		_, l.client, err = client.Admit(to)
	}
	return l, err
}

func mustConnect(t *testing.T, client *Gate, name string, server *Gate) link {
	t.Helper()
	l, err := connect(client, name, server)
	if err = cmp.Or(err, l.heartbeat()); err != nil {
		t.Fatal(err)
	}
	return l
}

func (l link) heartbeat() error {
	if l.client == nil {
		return errors.New("not connected")
	}
	return cmp.Or(l.server.Note(l.client.Own()), l.client.Note(l.server.Own()))
}

func vote(t *testing.T, g *Gate) {
	if err := g.db.Update(func(tx *store.Tx) error { return g.CountVote(tx, "shop") }); err != nil {
		t.Fatal(err)
	}
}

// snapshot returns a database with the lineage that a gate has stored.
func snapshot(t *testing.T, g *Gate) *store.DB {
	db := openDB(t)
	err := g.db.View(func(from *store.Tx) error {
		row, err := ownTable.Get(from, store.SingletonKey)
		return cmp.Or(err, db.Update(func(to *store.Tx) error { _, err := ownTable.Put(to, store.SingletonKey, row.Value); return err }))
	})
	if err != nil {
		t.Fatal(err)
	}
	return db
}

func wantCode(t *testing.T, err error, code string) {
	t.Helper()
	if refusal := new(wire.RefusedError); !errors.As(err, &refusal) || refusal.Code != code {
		t.Errorf("got %v, want the code %q", err, code)
	}
}

// TestOneVoteTellsACopy cuts the power of both voters right after the vote.
func TestOneVoteTellsACopy(t *testing.T) {
	a, w := start(t, openDB(t), Place{}), start(t, openDB(t), Place{})
	l, older := mustConnect(t, a, "a", w), snapshot(t, a)
	vote(t, a)
	_ = l.heartbeat()
	vote(t, w)
	w = start(t, w.db, Place{})
	_, err := connect(start(t, older, Place{}), "a", w)
	wantCode(t, err, string(Copied))
	mustConnect(t, start(t, a.db, Place{}), "a", w)
}

// TestLastPulseOfASilentVoterIsStored lets a node write to a disk, and cuts the other voter's power a little later.
func TestLastPulseOfASilentVoterIsStored(t *testing.T) {
	bubbletest.Test(t, func(t *testing.T) {
		a, w := start(t, openDB(t), Place{}), start(t, openDB(t), Place{})
		l, older := mustConnect(t, a, "a", w), snapshot(t, a)
		defer task.Start(t.Context(), a.Run)()
		defer task.Start(t.Context(), w.Run)()
		a.NoteDiskWrite()
		<-time.After(2100 * time.Millisecond)
		_ = l.heartbeat()
		<-time.After(recently + time.Second)
		_, err := connect(start(t, older, Place{}), "a", start(t, w.db, Place{}))
		wantCode(t, err, string(Copied))
	})
}

// TestOlderMemoryIsRefused continues a run from a snapshot that includes the machine's memory.
func TestOlderMemoryIsRefused(t *testing.T) {
	a, w := start(t, openDB(t), Place{}), start(t, openDB(t), Place{})
	l := mustConnect(t, a, "a", w)
	older := transport.Remote{Cluster: "shop", Name: "a", Serial: "a", Lineage: a.Lineage(transport.Remote{}), Began: time.Now()}
	vote(t, a)
	_ = l.heartbeat()
	if _, _, err := w.Admit(older); err != nil {
		t.Errorf("a handshake that a heartbeat has overtaken: %v", err)
	}
	older.Began = time.Now().Add(1)
	_, _, err := w.Admit(older)
	wantCode(t, err, string(Copied))
}

// TestVoterThatHasLostAVoteStops lets the node that has missed the vote call first.
func TestVoterThatHasLostAVoteStops(t *testing.T) {
	for _, isWitness := range []bool{false, true} {
		bubbletest.Test(t, func(t *testing.T) {
			a, b, w := start(t, openDB(t), Place{}), start(t, openDB(t), Place{}), start(t, openDB(t), Place{})
			mustConnect(t, a, "a", w)
			older := snapshot(t, w)
			vote(t, w)
			mustConnect(t, b, "b", w)
			<-time.After(recently)
			w = startWith(t, older, Place{}, Options{IsWitness: isWitness})
			if _, err := connect(a, "a", w); isWitness && err == nil {
				t.Error("the witness votes before the other node could call")
			}
			<-time.After(recently)
			l := mustConnect(t, a, "a", w)
			if _, err := connect(b, "b", w); err == nil || l.heartbeat() == nil {
				t.Errorf("witness %v: it still votes", isWitness)
			}
			if isWitness == w.Standing().IsFinal() {
				t.Errorf("witness %v: the standing is %q", isWitness, w.Standing())
			}
			runFor(t, w, time.Second)
			if _, err := connect(a, "a", start(t, older, Place{})); err == nil {
				t.Errorf("witness %v: it votes after a restart", isWitness)
			}
		})
	}
}

func TestMoveIsNotConfirmedWhileTheOriginalHasLeases(t *testing.T) {
	bubbletest.Test(t, func(t *testing.T) {
		a, w := start(t, openDB(t), Place{Machine: "x"}), start(t, openDB(t), Place{})
		mustConnect(t, a, "a", w)
		clone := start(t, snapshot(t, a), Place{Machine: "y"})
		if _, err := connect(clone, "a", w); errors.As(err, new(*wire.RefusedError)) {
			t.Errorf("got %v", err)
		}
		<-time.After(recently)
		_, err := connect(clone, "a", w)
		wantCode(t, err, CodeConfirmed)
	})
}

// TestHonestRestartsAreTrusted opens one database at a series of places, each after a power cut.
func TestHonestRestartsAreTrusted(t *testing.T) {
	for what, places := range map[string][]Place{
		"Btrfs replays its log":        {{File: "1", Inode: "257.9"}, {File: "2", Inode: "257.9"}, {File: "3", Inode: "257.9"}},
		"the NICs appear in any order": {{NICs: []string{"n1", "n2"}}, {NICs: []string{"n1"}}, {NICs: []string{"n2"}}},
		"a bond hides a NIC":           {{Boot: "1", NICs: []string{"n1"}}, {Boot: "1", NICs: []string{"usb"}}, {Boot: "2", NICs: []string{"n1"}}},
	} {
		db := openDB(t)
		for _, place := range places {
			if got := start(t, db, place).Standing(); got != Trusted {
				t.Errorf("%s: at %+v, the standing is %q", what, place, got)
			}
		}
	}
}

// TestCopiesAreNotTrusted checks what the last place of a series makes of a database.
func TestCopiesAreNotTrusted(t *testing.T) {
	for what, c := range map[string]struct {
		places []Place
		want   Standing
	}{
		"a copy that reuses the inode":            {[]Place{{File: "1", Inode: "257.9"}, {File: "2", Inode: "257.10"}}, Copied},
		"a clone of a moved host":                 {[]Place{{NICs: []string{"n1"}}, {NICs: []string{"n2"}}, {NICs: []string{"n1"}}}, Moved},
		"a clone after a start early in the boot": {[]Place{{NICs: []string{"n1"}}, {}, {NICs: []string{"n2"}}}, Moved},
	} {
		db, got := openDB(t), Trusted
		for _, place := range c.places {
			g := start(t, db, place)
			got = g.Standing()
			if err := g.Reset(); err != nil {
				t.Fatal(err)
			}
		}
		if got != c.want {
			t.Errorf("%s: the standing is %q", what, got)
		}
	}
}

func TestPlaceTellsAFileFromItsSuccessor(t *testing.T) {
	path := filepath.Join(t.TempDir(), "db")
	create := func() Place {
		if err := errors.Join(os.RemoveAll(path), os.WriteFile(path, nil, 0o600)); err != nil {
			t.Fatal(err)
		}
		return PlaceOf(path)
	}
	first := create()
	if again := PlaceOf(path); again.Inode != first.Inode || first.Inode != "" && create().Inode == first.Inode {
		t.Errorf("the inode was %q, then %q, and that of a new file is %q", first.Inode, again.Inode, PlaceOf(path).Inode)
	}
}

// A refused host leaves its cluster in order to join again. The handshakes that are under way then must not refuse it anew.
func TestVerdictsEndWithTheMembership(t *testing.T) {
	for direction, judge := range map[string]func(g *Gate, began time.Time){
		"outgoing": func(g *Gate, began time.Time) { g.AcceptVerdict(Copied, began) },
		"incoming": func(g *Gate, began time.Time) {
			_, _, _ = g.Admit(transport.Remote{Name: "a", Began: began, Lineage: &wire.Lineage{Seen: &wire.Run{ID: 2, Pulse: 99}}})
		},
	} {
		g, earlier := start(t, openDB(t), Place{}), time.Now().Add(-time.Second)
		if err := g.Reset(); err != nil {
			t.Fatal(err)
		}
		if judge(g, earlier); g.Standing() != Trusted {
			t.Errorf("an earlier %s handshake makes the node %s", direction, g.Standing())
		}
		if judge(g, time.Now()); g.Standing() != Copied {
			t.Errorf("a later %s handshake is ignored", direction)
		}
	}
}

func TestVoterThatIsTooOldIsRefused(t *testing.T) {
	var told protocol.Number
	gate := New(openDB(t), Options{OnProtocol: func(_ string, speaks protocol.Number) { told = speaks }})
	withoutLineage := protocol.OfHandshake(protocol.Unknown, false)

	_, _, err := gate.Admit(transport.Remote{Cluster: "shop", Name: "w", Protocol: withoutLineage, Began: time.Now()})
	if !errors.As(err, new(*protocol.TooOldError)) || told != withoutLineage {
		t.Errorf("got %v, and the protocol %d", err, told)
	}
}
