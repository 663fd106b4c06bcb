package lease

import (
	"reflect"
	"strings"
	"testing"
	"unsafe"

	"vmctl/ha"
)

// TestRetainedHeartbeatIsCompact decodes a heartbeat that exceeds maxPacked. It checks that equal
// names share one string and that slices have no spare capacity.
func TestRetainedHeartbeatIsCompact(t *testing.T) {
	sent := everyMessage[0].(ha.Heartbeat)
	sent.Cluster.Nodes, sent.Cluster.Witness = [2]ha.NodeID{"host-a", "host-b"}, "witness-1"
	record := sent.Renewals[0]
	record.Owner, record.Standby, record.Arbiter = "host-a", "host-b", "witness-1"
	sent.Renewals = []ha.GuestRecord{record, record, record}
	sent.Renewals[2].Guest = ha.GuestID(strings.Repeat("g", maxPacked))
	sent.Handovers = []ha.GuestRecord{record}
	out, in := Encoder{}, NewDecoder("a")
	_, message := roundTrip(t, &out, &in, sent)
	if !reflect.DeepEqual(message, sent) {
		t.Fatalf("the heartbeat was decoded as %+v", message)
	}
	retained, long := in.last.(ha.Heartbeat)
	if !long || in.packed != "" {
		t.Fatalf("kept: %T, %q", in.last, in.packed)
	}
	if n := cap(retained.Renewals) + cap(retained.Handovers); n != 4 {
		t.Errorf("the slices have capacity for %d records, want 4", n)
	}
	for _, r := range append(retained.Renewals, retained.Handovers...) {
		for want, got := range map[ha.NodeID]ha.NodeID{retained.Cluster.Nodes[0]: r.Owner, retained.Cluster.Nodes[1]: r.Standby, retained.Cluster.Witness: r.Arbiter} {
			if unsafe.StringData(string(got)) != unsafe.StringData(string(want)) {
				t.Errorf("the string %s is not interned", got)
			}
		}
	}
}
