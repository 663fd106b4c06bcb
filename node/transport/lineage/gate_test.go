package lineage

import (
	"context"
	"errors"
	"path/filepath"
	"testing"
	"testing/synctest"
	"time"

	"vmctl/ha/wire"
	"vmctl/node/task"
	"vmctl/node/transport"
	"vmctl/store"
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
	g := New(db)
	if err := g.Start(place, true); err != nil {
		t.Fatal(err)
	}
	return g
}

func runFor(t *testing.T, g *Gate, d time.Duration) {
	defer task.Start(t.Context(), func(ctx context.Context) { g.Run(ctx, true) })()
	<-time.After(d)
}

// TestAdmit shows hosts named b to a gate, which restarts after each.
func TestAdmit(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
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
			_, err := g.Admit(transport.Remote{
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
	synctest.Test(t, func(t *testing.T) {
		db := openDB(t)
		g := start(t, db, Place{File: "1"})
		runFor(t, g, 3*time.Minute)
		seen := g.Lineage().Runs[0]
		if seen.Pulse < 3 {
			t.Errorf("after three minutes, the run is %+v", seen)
		}
		for range 2 * maxRuns {
			if g = start(t, db, Place{File: "1"}); !descends(g.Lineage().Runs, seen) || g.Standing() != Trusted {
				t.Fatalf("%+v does not descend from %+v", g.Lineage(), seen)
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
		{Place{"1", "x"}, false, Trusted}, {Place{}, false, Trusted}, {Place{"2", "x"}, false, Copied},
		{Place{"2", "x"}, true, Moved}, {Place{"1", "y"}, false, Moved},
	} {
		if got := (ownRecord{Place: Place{"1", "x"}, Stopped: c.stopped}).standingAt(c.now); got != c.want {
			t.Errorf("%+v: got %q", c, got)
		}
	}
}
