package node

import (
	"log/slog"
	"path/filepath"
	"testing"

	"vmctl/ha"
	"vmctl/node/cluster"
	"vmctl/node/cluster/clustertest"
	"vmctl/node/events/eventstest"
	"vmctl/node/guest"
)

// TestUnprotectedAlarmIncludesPeerState checks that the alarm for a guest without a replica
// includes the state that the peer announced.
func TestUnprotectedAlarmIncludesPeerState(t *testing.T) {
	db := eventstest.OpenDB(t, filepath.Join(t.TempDir(), "db"))
	defer db.Close()
	d := eventstest.NewFixture(t, db)
	n := &Node{alarms: d.Alarms, journal: d.Journal, peer: cluster.NewPeerMonitor(db, d.Journal, d.Alarms, slog.New(slog.DiscardHandler)), members: clustertest.Pair(t, db)}
	n.guests = guest.NewManager(&guest.NodeDeps{})
	n.peer.SetAdminState(cluster.NodeAdminState{Node: "b", Maintenance: true, Version: 1})
	n.onCoreNotice(ha.Alarm{Kind: ha.AlarmUnprotected, Guest: "u", On: true, Text: "not in sync"})
	n.onCoreNotice(ha.Alarm{Kind: ha.AlarmPeerLost, On: true, Text: "silent"})
	d.WantAlarmsAndNotifications(t, "unprotected", []string{"peer-maintenance", "u/unprotected"}, []string{"peer-maintenanceon", "u/unprotectedon", "peer-away"})
	if text := d.Alarms.List()[1].Text; text != "not in sync: b is in maintenance" {
		t.Error(text)
	}
	for _, kind := range []ha.AlarmKind{ha.AlarmWitnessLost, ha.AlarmLeaseExpiring, ha.AlarmLeaseExpired, ha.AlarmStorage, ha.AlarmClock, ha.AlarmFailoverClaimUnanswered} {
		n.onCoreNotice(ha.Alarm{Kind: kind, On: true, Text: "x"})
		n.onCoreNotice(ha.Alarm{Kind: kind})
		d.Notified = d.Notified[max(0, len(d.Notified)-2):]
		d.WantAlarmsAndNotifications(t, string(kind), []string{"peer-maintenance", "u/unprotected"}, []string{string(kind) + "on", string(kind) + "off"})
	}
}
