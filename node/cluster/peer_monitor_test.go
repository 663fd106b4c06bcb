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
func TestPeerAlarms(t *testing.T) {
	db := eventstest.OpenDB(t, filepath.Join(t.TempDir(), "db"))
	defer db.Close()
	d := eventstest.NewFixture(t, db)
	fresh := func() *PeerMonitor {
		return NewPeerMonitor(db, d.Journal, d.Alarms, slog.New(slog.DiscardHandler))
	}
	p := fresh()
	advertise := func(version uint64, maintenance, down bool) {
		p.SetAdminState(NodeAdminState{Node: "b", Version: version, Maintenance: maintenance, Down: down})
	}
	advertise(0, false, false)
	p.SetContactLost("b", true, "b was not heard")
	d.WantAlarmsAndNotifications(t, "a failure", []string{"peer-lost"}, []string{"peer-loston"})
	p.SetContactLost("b", false, "")
	d.WantAlarmsAndNotifications(t, "it is back", nil, []string{"peer-lostoff"})
	p.SetContactLost("b", true, "b was not heard")
	d.WantAlarmsAndNotifications(t, "a failure in which the agent dies", []string{"peer-lost"}, []string{"peer-loston"})
	p = fresh()
	if err := p.Load("b"); err != nil {
		t.Fatal(err)
	}
	d.WantAlarmsAndNotifications(t, "the next agent knows no better", []string{"peer-lost"}, nil)
	advertise(0, false, false)
	d.WantAlarmsAndNotifications(t, "until it hears of the peer", nil, []string{"peer-lostoff"})
	if p.CheckAcceptsGuests("b") != nil {
		t.Error("a peer in service refuses guests")
	}

	advertise(3, true, false)
	d.WantAlarmsAndNotifications(t, "maintenance", []string{"peer-maintenance"}, []string{"peer-maintenanceon"})
	advertise(2, false, false) // stale version
	d.WantAlarmsAndNotifications(t, "a late word", []string{"peer-maintenance"}, nil)
	if err := p.CheckAcceptsGuests("b"); err == nil || !strings.Contains(err.Error(), "b is in maintenance (use `vmctl node maintenance off` on b)") {
		t.Errorf("a peer in maintenance: %v", err)
	}
	p.SetContactLost("b", true, "b was not heard")
	d.WantAlarmsAndNotifications(t, "away", []string{"peer-maintenance"}, []string{"peer-away"})

	p = fresh() // simulate an agent restart
	if err := p.Load("b"); err != nil {
		t.Fatal(err)
	}
	p.SetContactLost("b", true, "b was not heard")
	d.WantAlarmsAndNotifications(t, "away, after a restart here", []string{"peer-maintenance"}, []string{"peer-away"})
	advertise(4, false, false) // the state arrives before the heartbeats
	d.WantAlarmsAndNotifications(t, "the end of maintenance", nil, []string{"peer-maintenanceoff"})
	p.SetContactLost("b", false, "")
	d.WantAlarmsAndNotifications(t, "heard again", nil, []string{"peer-back"})
	p.SetContactLost("b", true, "b was not heard")
	d.WantAlarmsAndNotifications(t, "a failure after that", []string{"peer-lost"}, []string{"peer-loston"})
	p.SetContactLost("b", false, "")
	d.Notified = nil

	advertise(5, false, true)
	p.SetContactLost("b", true, "b was not heard")
	d.WantAlarmsAndNotifications(t, "shut down", []string{"peer-off"}, []string{"peer-offon", "peer-away"})
	if err := p.CheckAcceptsGuests("b"); err == nil || !strings.HasSuffix(err.Error(), "b was shut down (start its agent)") {
		t.Errorf("a peer that was shut down: %v", err)
	}
	if got := p.describeAbsence("b"); got != "b was shut down" || p.MemberState("b") != "down" {
		t.Errorf("announced %q, %q", got, p.MemberState("b"))
	}
	p.setDivergedDisks("b", map[string][]records.DivergedDisks{"web": {{Epoch: 7}}})
	if err := p.Forget("b"); err != nil { // the cluster is formed again
		t.Fatal(err)
	}
	if diverged := p.DivergedDisks("b", "web"); diverged != nil {
		t.Errorf("diverged disks are still listed: %v", diverged)
	}
	advertise(0, false, false)
	if got := fresh(); got.Load("b") != nil || got.describeAbsence("b") != "" {
		t.Errorf("a new peer with the same name inherited the state %q", got.describeAbsence("b"))
	}
}
