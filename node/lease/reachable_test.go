package lease

import (
	"log/slog"
	"path/filepath"
	"testing"
	"time"

	"vmctl/ha"
	"vmctl/node/records"
	"vmctl/store"
	"vmctl/store/bubbletest"
	"vmctl/vm/boottime"
)

// A pair with a short lease notices a silent peer sooner. A cluster does not, because its pings are slow.
func TestSilenceLimit(t *testing.T) {
	const defaultWindow, shortWindow = 2405 * time.Millisecond, 902 * time.Millisecond
	for _, c := range []struct {
		grown        bool
		lease, limit time.Duration
	}{
		{false, 0, defaultWindow}, {false, 500 * time.Millisecond, shortWindow}, {false, 30 * time.Second, defaultWindow},
		{true, 0, defaultWindow}, {true, 500 * time.Millisecond, defaultWindow},
	} {
		db, err := store.Open(filepath.Join(t.TempDir(), "db"), store.Options{})
		if err != nil {
			t.Fatal(err)
		}
		defer db.Close()
		config := ha.ClusterConfig{Gen: 1, By: "a", Nodes: [2]ha.NodeID{"a", "b"}, Mode: ha.ModeNone, Lease: c.lease}
		err = db.Update(func(tx *store.Tx) (err error) {
			if c.grown {
				_, err = records.PairConfigs.Put(tx, "b", config)
			} else {
				_, err = records.ClusterConfig.Put(tx, store.SingletonKey, config)
			}
			return err
		})
		if err != nil {
			t.Fatal(err)
		}
		bubbletest.Test(t, func(t *testing.T) {
			lastSeen := map[string]time.Time{"b": time.Now()}
			d := NewDriver(db, boottime.Boot{}, slog.New(slog.DiscardHandler), func(node string) time.Time { return lastSeen[node] })
			if _, err := d.Load("a", 1, c.grown); err != nil {
				t.Fatal(err)
			}
			if time.Sleep(c.limit); !d.IsReachable("b") || d.IsReachable("c") {
				t.Errorf("%+v: at the limit, b is reachable: %t; c, which was never seen: %t", c, d.IsReachable("b"), d.IsReachable("c"))
			}
			if time.Sleep(time.Millisecond); d.IsReachable("b") {
				t.Errorf("%+v: b is reachable beyond the limit", c)
			}
		})
	}
}
