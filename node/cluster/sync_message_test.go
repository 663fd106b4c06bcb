package cluster

import (
	"strconv"
	"strings"
	"testing"

	"vmctl/ha/wire"
	"vmctl/node/protocol"
	"vmctl/node/records"
	"vmctl/store"
	"vmctl/vm/specs"
)

// A peer's copy of a spec lacks the settings that it does not know, and must not replace the complete spec after its upgrade.
func TestCompleteRecordWins(t *testing.T) {
	spec := specs.Spec{Name: "web", NoUDPOffloads: true}
	ours := records.Guest{Spec: spec, Epoch: 3, Version: 7}
	theirs := ours
	theirs.Spec.NoUDPOffloads = false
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
	rows, other := map[string]*store.Row[records.Guest]{}, SyncMessage{Versions: map[string]records.GuestRecordVersion{}}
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
		for id, record := range message.Guests {
			other.Versions[id] = records.VersionOf(record)
		}
		if message.hasUnsent(other.versions()) != message.More {
			t.Fatalf("More is %v with %d records at the peer", message.More, len(other.Versions))
		}
		return message
	}
	for rounds := 0; send().More && rounds < maxRounds; rounds++ {
	}
	if len(other.Versions) != len(rows) {
		t.Fatalf("the peer has %d records", len(other.Versions))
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

// Release 0.5.0 would take a node without these flags for an older one.
func TestNodeInfoHasTheFlagsOfTheOldestProtocol(t *testing.T) {
	body, err := wire.Encode(NodeInfo{NodeFlags: protocol.OwnNodeFlags})
	if err != nil {
		t.Fatal(err)
	}
	var sent map[string]any
	err = wire.Decode(body, &sent)
	if err != nil {
		t.Fatal(err)
	}

	for _, key := range strings.Fields(`grows ledgers moves snapshots holds buckets lists checks_replicas keeps_writes keeps_pending drills
		answers_probes replicates_to_sites merges_settings seats`) {
		if sent[key] != true {
			t.Errorf("%s is %v", key, sent[key])
		}
	}
	if words, _ := sent["words"].([]any); len(words) != 35 {
		t.Errorf("the spec fields are %v", words)
	}
}
