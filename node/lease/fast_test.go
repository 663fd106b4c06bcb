package lease

import (
	"errors"
	"log/slog"
	"path/filepath"
	"reflect"
	"slices"
	"testing"

	"vmctl/ha"
	"vmctl/ha/seat"
	"vmctl/ha/wire"
	"vmctl/node/records"
	"vmctl/store"
	"vmctl/vm/boottime"
)

func TestFastFailoverCrossesTheWire(t *testing.T) {
	record := ha.GuestRecord{Guest: "g", Owner: "a", Level: ha.LevelFT, Gated: true}
	for _, m := range []ha.Message{
		ha.Heartbeat{From: "a", Renewals: []ha.GuestRecord{record}},
		ha.Heartbeat{From: "a", Renewals: slices.Repeat([]ha.GuestRecord{record}, 1024)},
		ha.Ack{From: "a", FastFailover: true, Grants: []ha.LeaseRenewalResult{{OK: true, Gated: true}}},
		ha.FailoverPreVote{From: "a", Fast: true},
		ha.FailoverPreVoteReply{From: "a", Fast: true, Record: record},
		ha.OwnershipClaim{From: "a", Fast: true},
	} {
		out, in := Encoder{}, NewDecoder("a")
		for range 2 { // the second time in the short form, if there is one
			if _, got := roundTrip(t, &out, &in, m); !reflect.DeepEqual(got, m) {
				t.Errorf("%T was decoded as %.200v", m, got)
			}
		}
	}
}

// An older release skips the fields that it does not know, and never sees them for a guest without fast failover.
func TestFastFailoverAddsOnlyOptionalFields(t *testing.T) {
	for _, c := range []struct{ plain, fast any }{
		{ha.GuestRecord{Guest: "g"}, ha.GuestRecord{Guest: "g", Gated: true, PromisedEarly: true}},
		{ha.LeaseRenewalResult{Guest: "g"}, ha.LeaseRenewalResult{Guest: "g", Gated: true}},
		{ha.FailoverPreVote{Guest: "g"}, ha.FailoverPreVote{Guest: "g", Fast: true}},
		{ha.FailoverPreVoteReply{Guest: "g"}, ha.FailoverPreVoteReply{Guest: "g", Fast: true}},
		{ha.OwnershipClaim{Guest: "g"}, ha.OwnershipClaim{Guest: "g", Fast: true}},
	} {
		var fields map[string]any
		var older struct{ Guest ha.GuestID }
		recode(t, c.plain, &fields)
		recode(t, c.fast, &older)
		if older.Guest != "g" || fields["Guest"] != "g" || fields["Gated"] != nil || fields["PromisedEarly"] != nil || fields["Fast"] != nil {
			t.Errorf("%T has the fields %v, and an older release reads %+v", c.plain, fields, older)
		}
	}
}

func recode(t *testing.T, from, to any) {
	t.Helper()
	body, err := wire.Encode(from)
	if err == nil {
		err = wire.Decode(body, to)
	}
	if err != nil {
		t.Fatal(err)
	}
}

// gateRecorder takes the actions that a guest without a lease causes, and records the answers about its gate.
type gateRecorder struct {
	GuestActionHandler
	answers *[]ha.OutputMayOpen
}

func (gateRecorder) SetOwner(ha.GuestRecord)                         {}
func (gateRecorder) RenewLease(ha.RenewLease)                        {}
func (gateRecorder) CountAckedLeaseChange(ha.RecordChangeReplicated) {}
func (g gateRecorder) ConfirmOutputMayOpen(a ha.OutputMayOpen)       { *g.answers = append(*g.answers, a) }

// An older release would open the gate of a guest that it adopts without waiting for any voter.
func TestOlderReleaseCannotAdoptAGatedGuest(t *testing.T) {
	for _, c := range []struct {
		record ha.GuestRecord
		want   error
	}{
		{ha.GuestRecord{Guest: "web", Owner: "a"}, nil},
		{ha.GuestRecord{Guest: "web", Owner: "b", Gated: true}, nil},
		{ha.GuestRecord{Guest: "web", Owner: "a", Gated: true}, store.ErrSchema},
	} {
		path := filepath.Join(t.TempDir(), "db")
		db, err := store.Open(path, store.Options{})
		if err != nil {
			t.Fatal(err)
		}
		d := &Driver{db: db, self: "a"}
		if err := errors.Join(d.persist(seat.Output{Writes: []seat.Action{{Action: ha.PersistGuestRecord{Record: c.record}}}}), db.Close()); err != nil {
			t.Fatal(err)
		}
		open := func(features ...string) error {
			db, err := store.Open(path, store.Options{Features: features})
			if err != nil {
				return err
			}
			return db.Close()
		}
		if older, current := open(records.FeatureSeats), open(records.Features...); !errors.Is(older, c.want) || current != nil {
			t.Errorf("%+v: an older release gets %v, and this one %v", c.record, older, current)
		}
	}
}

// The agent names the guest by its UUID, and asks only once, even if the core is reloaded before it has answered.
func TestRequestToOpenTheGateSurvivesAReload(t *testing.T) {
	db, err := store.Open(filepath.Join(t.TempDir(), "db"), store.Options{})
	if err != nil {
		t.Fatal(err)
	}
	defer db.Close()
	var answers []ha.OutputMayOpen
	d := NewDriver(db, boottime.Boot{}, slog.New(slog.DiscardHandler), nil)
	var lastSeq uint64 // only the answer to a heartbeat grants a lease
	send := func(_, _ ha.NodeID, m ha.Message) {
		if beat, ok := m.(ha.Heartbeat); ok {
			lastSeq = beat.Seq
		}
	}
	d.handlers = Handlers{Guests: gateRecorder{answers: &answers}, Send: send, OnNotice: func(ha.Action) {}}
	load := func(count uint64) {
		if _, err := d.Load("a", count, true); err != nil {
			t.Fatal(err)
		}
		d.Replay()
	}
	load(1)
	if err := d.seats.AddPair(d.now(), "b"); err != nil {
		t.Fatal(err)
	}
	id := seat.ID{UUID: "web", Number: 3}.Guest()
	d.step(input{"b", ha.SetCluster{Cluster: ha.ClusterConfig{Gen: 1, Nodes: [2]ha.NodeID{"a", "b"}, Mode: ha.ModeWitness, Witness: "w"}}})
	d.step(input{"b", ha.AddGuest{Record: ha.GuestRecord{Guest: id, Run: true, Level: ha.LevelFT}}})
	d.step(input{event: ha.ReplicaState{Guest: "web", Epoch: 1, InSync: true}})
	d.step(input{event: ha.OutputGated{Guest: "web", Epoch: 1, Gated: true}})
	d.step(input{event: ha.OutputGated{Guest: "web", Epoch: 1, Request: 7}})
	if load(2); len(answers) > 0 {
		t.Fatalf("the gate may open before any voter knows: %+v", answers)
	}
	current, _ := d.engine.Current("web")
	grant := ha.LeaseRenewalResult{Guest: id, Epoch: 1, Rev: current.Record.Rev, OK: true}
	d.step(input{"b", ha.Received{Message: ha.Ack{From: "w", FromBoot: 1, Boot: 2, Seq: lastSeq, Grants: []ha.LeaseRenewalResult{grant}}}})
	if want := []ha.OutputMayOpen{{Guest: "web", Epoch: 1, Request: 7}}; !slices.Equal(answers, want) {
		t.Errorf("the answers are %+v, want %+v", answers, want)
	}
}
