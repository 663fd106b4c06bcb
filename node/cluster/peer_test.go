package cluster

import (
	"log/slog"
	"path/filepath"
	"strings"
	"testing"

	"vmctl/node/events/eventstest"
	"vmctl/node/records"
)

// TestPeerAlarms checks that a planned absence is not reported as a failure and that a failure is,
// in whatever order the updates arrive.
func TestNeighbour(t *testing.T) {
	db := eventstest.OpenDB(t, filepath.Join(t.TempDir(), "db"))
	defer db.Close()
	d := eventstest.NewDesk(t, db)
	fresh := func() *Peer {
		return NewPeer(db, d.Journal, d.Alarms, slog.New(slog.DiscardHandler))
	}
	p := fresh()
	in := func(version uint64, maintenance, down bool) {
		p.Heard(State{Node: "b", Version: version, Maintenance: maintenance, Down: down})
	}
	in(0, false, false)
	p.Silent(true, "b was not heard")
	d.Want(t, "a failure", []string{"peer-lost"}, []string{"peer-loston"})
	p.Silent(false, "")
	d.Want(t, "it is back", nil, []string{"peer-lostoff"})
	p.Silent(true, "b was not heard")
	d.Want(t, "a failure in which the agent dies", []string{"peer-lost"}, []string{"peer-loston"})
	p = fresh()
	if err := p.Load("b"); err != nil {
		t.Fatal(err)
	}
	d.Want(t, "the next agent knows no better", []string{"peer-lost"}, nil)
	in(0, false, false)
	d.Want(t, "until it hears of the peer", nil, []string{"peer-lostoff"})
	if p.Refusal() != nil {
		t.Error("a peer in service refuses guests")
	}

	in(3, true, false)
	d.Want(t, "maintenance", []string{"peer-maintenance"}, []string{"peer-maintenanceon"})
	in(2, false, false) // stale version
	d.Want(t, "a late word", []string{"peer-maintenance"}, nil)
	if err := p.Refusal(); err == nil || !strings.Contains(err.Error(), "b is in maintenance (use `vmctl node maintenance off` on b)") {
		t.Errorf("a peer in maintenance: %v", err)
	}
	p.Silent(true, "b was not heard")
	d.Want(t, "away", []string{"peer-maintenance"}, []string{"peer-away"})

	p = fresh() // simulate an agent restart
	if err := p.Load("b"); err != nil {
		t.Fatal(err)
	}
	p.Silent(true, "b was not heard")
	d.Want(t, "away, after a restart here", []string{"peer-maintenance"}, []string{"peer-away"})
	in(4, false, false) // the state arrives before the heartbeats
	d.Want(t, "the end of maintenance", nil, []string{"peer-maintenanceoff"})
	p.Silent(false, "")
	d.Want(t, "heard again", nil, []string{"peer-back"})
	p.Silent(true, "b was not heard")
	d.Want(t, "a failure after that", []string{"peer-lost"}, []string{"peer-loston"})
	p.Silent(false, "")
	d.Told = nil

	in(5, false, true)
	p.Silent(true, "b was not heard")
	d.Want(t, "shut down", []string{"peer-off"}, []string{"peer-offon", "peer-away"})
	if err := p.Refusal(); err == nil || !strings.HasSuffix(err.Error(), "b was shut down (start its agent)") {
		t.Errorf("a peer that was shut down: %v", err)
	}
	if got := p.Announced(); got != "b was shut down" || p.Word() != "down" {
		t.Errorf("announced %q, %q", got, p.Word())
	}
	p.HeardKept(map[string][]records.Kept{"web": {{Epoch: 7}}})
	if err := p.Forget("b"); err != nil { // the cluster is formed again
		t.Fatal(err)
	}
	if node, kept := p.KeptOf("web"); kept != nil {
		t.Errorf("disks are still kept on node %q: %v", node, kept)
	}
	in(0, false, false)
	if got := fresh(); got.Load("b") != nil || got.Announced() != "" {
		t.Errorf("a new peer of that name: %q", got.Announced())
	}
}
