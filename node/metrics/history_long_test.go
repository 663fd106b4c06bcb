//go:build long

package metrics

import (
	"fmt"
	"math"
	"os"
	"testing"
	"time"

	"github.com/google/uuid"

	"vmctl/node/api"
	"vmctl/store"
)

// The history file stays at a few megabytes however long the agent runs, and the whole week can be
// queried.
func TestHistoryRetainsOneWeek(t *testing.T) {
	k := newTestRecorder(t)
	db, err := k.open()
	if err != nil {
		t.Fatal(err)
	}
	load := api.Load{Hosts: []api.HostLoad{{Name: "node-a", CPU: 0.5, Received: 1e6}, {Name: "node-b", CPU: 0.5, Sent: 1e6}}}
	for i := range 5 {
		used, age := 0.5, 0.3
		load.Guests = append(load.Guests, api.GuestLoad{
			VM: fmt.Sprintf("guest-%d", i), UUID: uuid.NewString(), Node: "node-a", CPU: 0.25, Memory: 1 << 30, Read: 1e5, Written: 1e6,
			Received: 1e5, Sent: 1e6, MemoryUsed: &used, CheckpointAge: &age,
		})
	}
	now := time.Now()
	r := record{Seconds: 60}
	for _, h := range load.Hosts {
		r.Entries = append(r.Entries, entryOfHost(h))
	}
	for _, g := range load.Guests {
		r.Entries = append(r.Entries, entryOfGuest(g))
	}
	const days, batch = 8, 720
	for minute := -days * 24 * 60; minute < 0; minute += batch {
		if err := db.Update(func(tx *store.Tx) error {
			for i := range batch {
				r.Time = now.Add(time.Duration(minute+i+1) * time.Minute).Unix()
				if err := appendSample(tx, r); err != nil {
					return err
				}
			}
			return nil
		}); err != nil {
			t.Fatal(err)
		}
	}
	week, err := k.History(t.Context(), now.Add(-7*24*time.Hour), 7)
	if err != nil || len(week.Points) != 7 {
		t.Fatalf("%d points, %v", len(week.Points), err)
	}
	for i, p := range week.Points {
		if math.Abs(p.Seconds-24*3600) > 1200 || len(p.Hosts) != 2 || len(p.Guests) != 5 ||
			p.Guests[0].CPU != 0.25 || p.Guests[3].Written != 1e6 || *p.Guests[0].MemoryUsed != 0.5 {
			t.Errorf("day %d: %v s, %+v", i, p.Seconds, p.Load)
		}
	}
	info, err := os.Stat(k.Path)
	if err != nil {
		t.Fatal(err)
	}
	t.Logf("%.1f MB", float64(info.Size())/1e6)
	if info.Size() > 3<<20 {
		t.Errorf("the file has %d bytes", info.Size())
	}
}
