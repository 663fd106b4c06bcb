package metrics

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"math"
	"os"
	"path/filepath"
	"slices"
	"testing"
	"time"

	"vmctl/node/api"
	"vmctl/store"
	"vmctl/store/bubbletest"
)

// fakeMeasurer simulates two hosts and one guest that uses half a CPU.
type fakeMeasurer struct {
	began    time.Time
	owner    func(time.Duration) string // returns the guest's owner
	peerDown func(time.Duration) bool   // reports whether the peer is unreachable
}

func (s fakeMeasurer) usage(node string) api.NodeUsage {
	passed := time.Since(s.began)
	host := api.HostUsage{CPUs: 2, BusySeconds: passed.Seconds(), MemoryBytes: 100, AvailableBytes: 25}
	u := api.NodeUsage{Node: node, Time: api.Time{Time: time.Now()}, Host: host}
	if s.owner(passed) == node {
		age := 0.5
		u.Guests = []api.GuestUsage{{VM: "web", UUID: "1", CPUSeconds: passed.Seconds() / 2, ResidentBytes: 512 << 20, CheckpointAge: &age}}
	}
	return u
}

func (s fakeMeasurer) Usage(context.Context) (api.NodeUsage, error) { return s.usage("a"), nil }

func (s fakeMeasurer) PeerUsage(context.Context) (api.NodeUsage, error) {
	if s.peerDown(time.Since(s.began)) {
		return api.NodeUsage{}, errors.New("silent")
	}
	return s.usage("b"), nil
}

func newTestRecorder(t *testing.T) *LoadHistoryRecorder {
	t.Helper()
	k := &LoadHistoryRecorder{Path: filepath.Join(t.TempDir(), "history.db"), Log: slog.New(slog.DiscardHandler)}
	t.Cleanup(k.close)
	return k
}

// Both nodes are sampled every minute, the history survives an agent restart, and queries are
// downsampled as requested.
func TestHistory(t *testing.T) {
	k := newTestRecorder(t)
	bubbletest.Test(t, func(t *testing.T) {
		began := time.Now()
		measurer := fakeMeasurer{
			began: began,
			owner: func(passed time.Duration) string {
				if passed > 60*time.Minute {
					return "b"
				}
				return "a"
			},
			peerDown: func(passed time.Duration) bool { return passed < 30*time.Minute },
		}
		k.Source = measurer
		samples := 0
		for range 2 { // the second run is the restarted agent
			ctx, cancel := context.WithTimeout(t.Context(), time.Hour+time.Second)
			k.Run(ctx, func(api.Load) { samples++ })
			cancel()
		}
		if samples != 120 {
			t.Errorf("got %d samples, want 120", samples)
		}
		got, err := k.History(t.Context(), began, 4)
		if err != nil || len(got.Points) != 4 {
			t.Fatalf("%d points, %v", len(got.Points), err)
		}
		for i, want := range []struct {
			hosts int
			node  string
		}{{1, "a"}, {2, "a"}, {2, "b"}, {2, "b"}} {
			p := got.Points[i]
			if len(p.Hosts) != want.hosts || len(p.Guests) != 1 {
				t.Fatalf("point %d: %+v", i, p)
			}
			h, g := p.Hosts[0], p.Guests[0]
			if h.Name != "a" || math.Abs(h.CPU-0.5) > 0.01 || h.Memory != 0.75 {
				t.Errorf("point %d: host %+v", i, h)
			}
			if g.VM != "web" || g.Node != want.node || g.CPU != 0.5 || g.Memory != 512<<20 || g.MemoryUsed != nil || *g.CheckpointAge != 0.5 {
				t.Errorf("point %d: guest %+v", i, g)
			}
		}
		if got, err := k.History(t.Context(), began.Add(-24*time.Hour), 26*60); err != nil || len(got.Points) != 120 {
			t.Errorf("a day has %d points, %v", len(got.Points), err)
		}
	})
}

// A corrupt file loses only the history; recording continues.
func TestCorruptHistoryIsReplaced(t *testing.T) {
	k := newTestRecorder(t)
	if err := os.WriteFile(k.Path, make([]byte, 64<<10), 0o600); err != nil {
		t.Fatal(err)
	}
	if err := k.save(time.Now(), api.Load{Hosts: []api.HostLoad{{Name: "a"}}}); err != nil {
		t.Error(err)
	}
	if got, err := k.History(t.Context(), time.Now().Add(-time.Hour), 1); err != nil || len(got.Points) != 1 {
		t.Errorf("%+v, %v", got, err)
	}
	if _, err := os.Stat(k.Path + ".damaged"); err != nil {
		t.Error(err)
	}
}

func (m fakeMeasurer) OthersUsage(ctx context.Context) []api.NodeUsage {
	if usage, err := m.PeerUsage(ctx); err == nil {
		return []api.NodeUsage{usage}
	}
	return nil
}

func TestHistoryOfManyGuestsHasFewerPoints(t *testing.T) {
	k := &LoadHistoryRecorder{Path: filepath.Join(t.TempDir(), "history.db"), Log: slog.New(slog.DiscardHandler)}
	db, err := k.open()
	if err != nil {
		t.Fatal(err)
	}
	defer k.close()
	const guests, minutes = 1000, 60
	r, since := record{Seconds: 60}, time.Now().Add(-minutes*time.Minute)
	for i := range guests {
		r.Entries = append(r.Entries, entry{Name: fmt.Sprint(i), Host: "a"})
	}
	err = db.Update(func(tx *store.Tx) (err error) {
		for i := 1; i <= minutes && err == nil; i++ {
			r.Time = since.Unix() + int64(60*i)
			_, err = minuteLog.Append(tx, r)
		}
		return err
	})
	if err != nil {
		t.Fatal(err)
	}
	out, err := k.History(t.Context(), since, minutes)
	seconds := 0.0
	for _, p := range out.Points {
		seconds += p.Seconds
	}
	if err != nil || len(out.Points)*guests > maxEntries || seconds != 60*minutes {
		t.Errorf("%d points that cover %v s: %v", len(out.Points), seconds, err)
	}
}

func TestHistoryPassesOverAWrongClock(t *testing.T) {
	k, now := newTestRecorder(t), time.Now()
	defer k.close()
	for _, at := range []time.Time{now.Add(-5 * time.Minute), now.AddDate(-8, 0, 0), now.Add(-2 * time.Minute), now.AddDate(8, 0, 0)} {
		if err := k.save(at, api.Load{Hosts: []api.HostLoad{{Name: "a"}}}); err != nil {
			t.Fatal(err)
		}
	}
	got, err := k.History(t.Context(), now.Add(-time.Hour), 60)
	if err != nil || len(got.Points) != 2 || got.Points[1].Time.After(now) {
		t.Errorf("got %+v, %v; want the two points of the last hour", got.Points, err)
	}
}

func TestHistoryKnowsGuestsByUUID(t *testing.T) {
	const first, second = "7c9e6679-7425-40de-944b-e07fc1f90ae7", "16fd2706-8baf-433b-82eb-8c7fada847da"
	k := newTestRecorder(t)
	began := time.Now().Add(-time.Hour)
	for i, load := range []api.GuestLoad{
		{VM: "web", CPU: 1}, // as 0.5.0 stores it
		{VM: "web", UUID: first, CPU: 2},
		{VM: "shop", UUID: first, CPU: 3},
		{VM: "web", UUID: second, CPU: 8},
	} {
		load.Node = "a"
		err := k.save(began.Add(time.Duration(i+1)*time.Minute), api.Load{Guests: []api.GuestLoad{load}})
		if err != nil {
			t.Fatal(err)
		}
	}

	history, err := k.History(t.Context(), began, 1)
	want := []api.GuestLoad{{VM: "shop", UUID: first, Node: "a", CPU: 2}, {VM: "web", UUID: second, Node: "a", CPU: 8}}
	if err != nil || len(history.Points) != 1 || !slices.Equal(history.Points[0].Guests, want) {
		t.Errorf("the history is %+v: %v", history, err)
	}
}
