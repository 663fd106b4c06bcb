package cluster

import (
	"fmt"
	"testing"
	"time"

	"vmctl/node/records"
)

// TestSettingsSync checks that the latest change, including a removal, wins on both nodes, even
// over a timestamp from a clock that was ahead.
func TestSettingsSync(t *testing.T) {
	node := func() (*RecordSyncer, records.Settings[int]) {
		x := newSyncNode(t, "a")
		return x.RecordSyncer, records.NewSharedSettings[int](x.db, "k", func() {})
	}
	must := func(err error) {
		t.Helper()
		if err != nil {
			t.Fatal(err)
		}
	}
	a, onA := node()
	b, onB := node()
	both := func(want string) {
		t.Helper()
		for _, direction := range [][2]*RecordSyncer{{a, b}, {b, a}} {
			message, err := direction[0].messageFor("", false)
			must(err)
			must(direction[1].MergeFromPeer("b", message))
			must(direction[1].MergeFromPeer("b", SyncMessage{})) // the previous release sends no settings
		}
		for _, s := range []records.Settings[int]{onA, onB} {
			if all, err := s.All(); err != nil || fmt.Sprint(all) != want {
				t.Errorf("%v, %v; want %s", all, err, want)
			}
		}
	}
	must(onA.Set("x", new(1)))
	must(onB.Set("y", new(2)))
	must(records.NewLocalSettings[int](a.db, "k").Set("own", new(3)))
	both("map[x:1 y:2]")
	must(a.MergeFromPeer("b", SyncMessage{Settings: map[string]records.Setting{"k/y": {Changed: time.Now().Add(time.Hour), Value: []byte{4}}}}))
	both("map[x:1 y:4]")
	must(onB.Set("x", nil))
	must(onB.Set("y", new(5)))
	both("map[y:5]")
}
