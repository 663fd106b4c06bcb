package recorder_test

import (
	"path/filepath"
	"testing"
	"time"

	"vmctl/node/availability"
	"vmctl/node/history"
	"vmctl/node/service/agenttest"
	"vmctl/node/service/recorder"
	"vmctl/vm/specs"
)

func TestWrongClockAddsNoUptime(t *testing.T) {
	const behind = time.Hour
	for name, c := range map[string]struct {
		offsets   []time.Duration // of the host's clock, for ten seconds each
		hasPeer   bool
		wantUp    int64
		tolerance int64 // a step costs the second of the last look
	}{
		"it is set right":            {offsets: []time.Duration{-behind, 0}, wantUp: 20, tolerance: 2},
		"it is set wrong, and right": {offsets: []time.Duration{0, -behind, 0}, wantUp: 30, tolerance: 3},
		"another host disagrees":     {offsets: []time.Duration{-behind}, hasPeer: true},
		"it is set wrong for good":   {offsets: []time.Duration{0, -behind}, hasPeer: true, wantUp: 10, tolerance: 1},
	} {
		t.Run(name, func(t *testing.T) {
			agenttest.WithNode(t, func(t *testing.T, n *agenttest.Agent) {
				id := n.MustRun(agenttest.Spec("web", specs.ProtectNone))
				time.Sleep(time.Second)
				archive, err := history.Open(filepath.Join(t.TempDir(), history.FileName), "a", "boot", n.Log)
				n.Must(err)
				defer archive.Close()

				began := time.Now()
				var others []availability.Watch
				if c.hasPeer {
					others = append(others, availability.Watch{ID: 2, Node: "b", From: began.Unix(), Until: began.Unix()})
				}
				tick, stop := recorder.Observe(t.Context(), n.Base, archive, others...)
				for _, offset := range c.offsets {
					for range 10 {
						tick(time.Now().Add(offset))
						time.Sleep(time.Second)
					}
				}
				stop()

				facts := availability.Facts{Guests: []availability.Guest{{UUID: id, Created: began.Add(-2 * behind).Unix()}}}
				n.Must(archive.ReadSince(t.Context(), began.Add(-availability.Lookback), func(e history.Entry) error {
					if e.Change != nil {
						e.Change.IsNew = false
					}
					e.AddTo(&facts)
					return nil
				}))
				upBetween := func(since, until time.Time) int64 {
					return availability.Compute(facts, availability.Query{Since: since, Until: until}).Guests[0].UpSeconds
				}
				if up := upBetween(began.Add(-2*behind), began); up > 0 {
					t.Errorf("the guest is up for %d s before anybody has observed it", up)
				}
				if up := upBetween(began, time.Now()); up > c.wantUp || up < c.wantUp-c.tolerance {
					t.Errorf("the guest is up for %d s, want %d", up, c.wantUp)
				}
			})
		})
	}
}
