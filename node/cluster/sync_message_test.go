package cluster

import (
	"maps"
	"strconv"
	"strings"
	"testing"

	"vmctl/ha/wire"
	"vmctl/node/records"
	"vmctl/store"
	"vmctl/vm/cloudinit"
	"vmctl/vm/specs"
)

// TestOlderPeerSpecFields checks that a peer with the previous release gets no replica of a guest
// whose spec has fields that it does not know. The peer's copy of the spec lacks those fields, and
// must not replace the complete spec after the peer is upgraded.
func TestOlderPeerSpecFields(t *testing.T) {
	spec := specs.Spec{Name: "web", CloudInit: new(cloudinit.CloudInit)}
	if err := (NodeInfo{}).CheckSupportsSpec(spec); err == nil {
		t.Error("cloud_init was accepted for a peer of the previous release")
	}
	if err := (NodeInfo{SpecFields: specs.SpecFieldsSinceRelease}).CheckSupportsSpec(spec); err != nil {
		t.Error(err)
	}
	if err := (NodeInfo{}).CheckSupportsSpec(specs.Spec{Name: "web"}); err != nil {
		t.Error(err)
	}
	ours := records.Guest{Spec: spec, Epoch: 3, Version: 7}
	theirs := ours
	theirs.Spec.CloudInit = nil
	if !ours.NewerThan(theirs) || theirs.NewerThan(ours) || ours.NewerThan(ours) {
		t.Error("at equal versions, the record with more fields does not win")
	}
	if theirs.Version++; !theirs.NewerThan(ours) {
		t.Error("the later version does not win")
	}
}

// TestDeltaSendsMissingRecords checks that 8 MB of records, which do not fit into one frame, arrive
// in several messages, and that later messages carry only changed records.
func TestDeltaSendsMissingRecords(t *testing.T) {
	rows, other := map[string]*store.Row[records.Guest]{}, SyncMessage{Guests: map[string]records.Guest{}}
	put := func(id string, record records.Guest) { rows[id] = &store.Row[records.Guest]{Value: record} }
	for i := range 1000 {
		put(strconv.Itoa(i), records.Guest{Epoch: 1, Version: 1, Spec: specs.Spec{Name: strings.Repeat("x", 8<<10)}})
	}
	send := func() SyncMessage {
		message, err := newSharedRecords(rows, nil, nil, nil).delta(other.versions(), false)
		if err != nil {
			t.Fatal(err)
		}
		if encoded, err := wire.Encode(message); err != nil || len(encoded) > 2*maxBatchBytes {
			t.Fatalf("a message of %d bytes: %v", len(encoded), err)
		}
		maps.Copy(other.Guests, message.Guests)
		if message.hasUnsent(other.versions()) != message.More {
			t.Fatalf("More is %v with %d records at the peer", message.More, len(other.Guests))
		}
		return message
	}
	for rounds := 0; send().More && rounds < maxRounds; rounds++ {
	}
	if len(other.Guests) != len(rows) {
		t.Fatalf("the peer has %d records", len(other.Guests))
	}
	put("7", records.Guest{Epoch: 1, Version: 2, Removed: true})
	put("never seen", records.Guest{Epoch: 1, Version: 2, Removed: true})
	last := send()
	if len(last.Guests) != 1 || !last.Guests["7"].Removed {
		t.Errorf("%d records were sent after one change", len(last.Guests))
	}
	if !last.hasUnsent(SyncMessage{}.versions()) {
		t.Error("no records are pending for a peer that lost its database")
	}
}
