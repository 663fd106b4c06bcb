package snapshots

import (
	"crypto/rand"
	"encoding/json"
	"fmt"
	"slices"
	"testing"
	"time"

	"vmctl/node/service/snapshots/snapshotstest"
	"vmctl/snapshot"
	"vmctl/snapshot/repository"
	"vmctl/vm/specs"
)

// TestExpiryWithWrongClock follows a snapshot that expires after two days. It must expire at the last
// reading of each case, and not before.
func TestExpiryWithWrongClock(t *testing.T) {
	const hour, day, years = time.Hour, 24 * time.Hour, 3000 * 24 * time.Hour
	start := time.Date(2026, 12, 6, 0, 0, 0, 0, time.UTC)
	at := func(boot string, uptime, wall time.Duration) clockReading {
		return clockReading{boot, uptime, start.Add(wall)}
	}
	for name, readings := range map[string][]clockReading{
		"the clock is right":                {at("1", hour, 0), at("1", hour+day, day), at("1", hour+2*day, 2*day)},
		"the host is off for a night":       {at("1", hour, 0), at("2", hour, day), at("2", hour+day, 2*day)},
		"the clock leaps ahead":             {at("1", hour, 0), at("1", 2*hour, years), at("1", day, years+day), at("1", hour+2*day, years+2*day)},
		"taken while the clock was behind":  {at("1", hour, -years), at("1", 2*hour, hour), at("1", day, day), at("1", hour+2*day, 2*day)},
		"taken while the clock was ahead":   {at("1", hour, years), at("1", 2*hour, hour), at("1", day, day), at("1", hour+2*day, 2*day)},
		"the next boot has the right clock": {at("1", hour, -years), at("2", 2*hour, 3*hour), at("2", 2*hour+2*day, 3*day)},
		"a boot begins three days ahead":    {at("1", hour, 0), at("2", time.Minute, 3*day), at("2", 2*hour, 3*hour), at("2", 2*day, 2*day+hour)},
	} {
		snap := snapshot.Record{ID: "s", Time: readings[0].Wall, Expires: readings[0].Wall.Add(2 * day)}
		ages := snapshotAges{}.advance(readings[0], nil)
		for i, now := range readings {
			if ages = ages.advance(now, []snapshot.Record{snap}); ages.hasExpired(snap) != (i == len(readings)-1) {
				t.Errorf("%s: at reading %d, expired is %t", name, i, ages.hasExpired(snap))
			}
		}
	}
}

// TestMisdatedSnapshotOutlivesRestart checks that the next agent, whose clock is right, keeps a snapshot
// that was taken while the clock was years behind.
func TestMisdatedSnapshotOutlivesRestart(t *testing.T) {
	b := snapshotstest.NewHost(t)
	b.Must(newService(b).expire(t.Context()))
	for name, lifetime := range map[string]time.Duration{"month": 30 * 24 * time.Hour, "moment": time.Nanosecond} {
		b.Snapshot("web", name, []byte(name), func(r *snapshot.Record) {
			r.Time = r.Time.AddDate(-8, 0, 0)
			r.Expires = r.Time.Add(lifetime)
		})
	}
	next := newService(b)
	b.Must(next.expire(t.Context()))
	if _, list, err := next.listLocal(t.Context()); err != nil || len(list) != 1 || list[0].Name != "month" {
		t.Errorf("%d snapshots are left (%v), want only the one that lasts a month", len(list), err)
	}
}

// TestSnapshotSpaceAlarm checks that the alarm is raised while the next snapshot still fits, and
// cleared when space is freed.
func TestSnapshotSpaceAlarm(t *testing.T) {
	h := snapshotstest.NewHost(t)
	s := NewStores(h.Base, h.DB, h.Local)
	const total = 40 << 20
	left := int64(total)
	real := snapshotSpace
	snapshotSpace = func(string) (int64, int64, error) { return left, total, nil }
	defer func() { snapshotSpace = real }()
	if _, err := s.Local.Open(t.Context()); err != nil {
		t.Fatal(err)
	}
	r, err := repository.Open(t.Context(), s.Local.Backend(), repository.Options{})
	if err != nil {
		t.Fatal(err)
	}
	raised := func() bool {
		t.Helper()
		if err := s.updateSpaceAlarm(t.Context()); err != nil {
			t.Fatal(err)
		}
		h.Events.Journal.Flush()
		return slices.Contains(h.Events.ActiveAlarmKinds(), alarmSnapshotsLow)
	}
	for n := 0; left >= 5<<20; n++ {
		data := make([]byte, 5<<20)
		_, _ = rand.Read(data)
		w, err := r.BeginSnapshot(t.Context(), nil)
		if err != nil {
			t.Fatal(err)
		}
		if err := w.AddBlob("memory", data); err != nil {
			t.Fatal(err)
		}
		record, err := json.Marshal(snapshot.Record{ID: fmt.Sprint(n), VM: "web", Name: fmt.Sprint("n", n), Time: time.Now(), Spec: specs.Spec{Name: "web"}})
		if err != nil {
			t.Fatal(err)
		}
		description := repository.SnapshotDescription{Guest: "web", Time: time.Now(), More: map[string]string{"record": string(record)}}
		if _, err := w.Commit(t.Context(), description); err != nil {
			t.Fatal(err)
		}
		left -= 5 << 20
		// At least one more snapshot must fit when the alarm is raised.
		if got, want := raised(), left <= 10<<20 && n > 0; got != want {
			t.Errorf("after %d snapshots, with %d MiB free: alarm raised %t", n+1, left>>20, got)
		}
	}
	if left = 30 << 20; raised() {
		t.Error("the alarm is still active after space was freed")
	}
}
