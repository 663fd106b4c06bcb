package operation

import (
	"strings"
	"testing"
)

func running(kind Kind) Holder {
	return Holder{Record: Record{ID: "first", Kind: kind}, Uses: kind.UsesOnceStored()}
}

func TestDecide(t *testing.T) {
	seeding, interrupted, streamed := running(Migrate), running(Rename), running(InstantRestore)
	seeding.Uses, interrupted.IsUnattended, streamed.IsUnattended, streamed.Committed = Migrate.Uses(), true, true, true
	for _, test := range []struct {
		holder  Holder
		request Kind
		want    Verdict
	}{
		{running(Snapshot), Snapshot, Wait}, {running(Snapshot), Change, Proceed}, {running(Snapshot), Restore, Refuse},
		{running(Restore), Change, Refuse}, {running(Restore), Migrate, Refuse}, {running(Restore), Start, Proceed},
		{running(AddDisk), Snapshot, Wait}, {running(AddDisk), Resync, Refuse}, {running(Resync), Start, Preempt},
		{running(Migrate), Snapshot, Refuse}, {seeding, Snapshot, Proceed}, {seeding, Migrate, Refuse},
		{running(InstantRestore), Snapshot, Refuse}, {running(InstantRestore), Change, Proceed}, {streamed, Snapshot, WaitBriefly},
		{interrupted, Change, WaitBriefly}, {running(Remove), Start, Wait},
		{running(MoveReplica), Snapshot, Proceed}, {running(MoveReplica), Change, Proceed}, {running(MoveReplica), GrowDisk, Proceed},
		{running(MoveReplica), Preview, Proceed}, {running(MoveReplica), Migrate, Preempt}, {running(MoveReplica), Restore, Preempt},
		{running(MoveReplica), Resync, Refuse}, {seeding, Preview, Refuse},
	} {
		if got, _ := Decide(Record{ID: "second", Kind: test.request}, test.request.Uses(), []Holder{test.holder}); got != test.want {
			t.Errorf("%s during %+v: verdict %d, want %d", test.request, test.holder, got, test.want)
		}
	}
}

func TestRulesHoldForEveryKind(t *testing.T) {
	for kind, rule := range rules {
		holders := []Holder{running(kind)}
		if verdict, _ := Decide(Record{ID: "second", Kind: Remove}, Remove.Uses(), holders); verdict != Proceed {
			t.Errorf("%s keeps a guest from being removed", kind)
		}
		if verdict, _ := Decide(Record{ID: "first", Kind: Restore}, All, holders); verdict != Proceed {
			t.Errorf("%s is in the way of its own job", kind)
		}
		if record := holders[0].Record; kind.UsesOnceStored() != 0 && rule.doing == "" || strings.Contains(record.Noun()+record.Obstacle(""), "{") {
			t.Errorf("%s has no complete description", kind)
		}
	}
}

func TestANewGuestIsHeldForItsRemainingSteps(t *testing.T) {
	for _, test := range []struct {
		creation Record
		request  Kind
		want     Verdict
	}{
		{Record{Kind: Create}, Resync, Proceed}, {Record{Kind: Create, Starts: true}, Resync, Refuse},
		{Record{Kind: Import, Resume: &SavedMemory{}}, Resync, Refuse}, {Record{Kind: Clone, Starts: true}, Change, Proceed},
		{Record{Kind: Clone, Destination: "b"}, Start, Wait}, {Record{Kind: Clone, Destination: "b"}, AddDisk, Wait},
	} {
		holders := []Holder{{Record: test.creation, Uses: test.creation.UsesOnceStored()}}
		if got, _ := Decide(Record{ID: "second", Kind: test.request}, test.request.Uses(), holders); got != test.want {
			t.Errorf("%s during %+v: verdict %d, want %d", test.request, test.creation, got, test.want)
		}
	}
}

func TestTheMostRestrictiveHolderDecides(t *testing.T) {
	verdict, holder := Decide(Record{ID: "second", Kind: Rename}, Rename.Uses(), []Holder{running(Change), running(MoveDisk), running(ReturnDisk)})
	if verdict != Refuse || holder.Kind != MoveDisk {
		t.Errorf("verdict %d about %s", verdict, holder.Kind)
	}
}

func TestWhatAUserWroteStaysText(t *testing.T) {
	record := Record{ID: "j", Kind: Restore, Source: "{name} %d", Name: "other", User: "anna"}
	if got, want := record.Obstacle(Restore), "it is already being restored from snapshot {name} %d (job j of anna)"; got != want {
		t.Errorf("got %q, want %q", got, want)
	}
}

func TestNounOfPutsTheGuestBeforeTheTarget(t *testing.T) {
	for want, record := range map[string]Record{
		"renaming of web to shop":     {Kind: Rename, Name: "shop"},
		"renaming to web":             {Kind: Rename, Name: "web"},
		"migration of web to node b":  {Kind: Migrate, Destination: "b"},
		"removal of disk data of web": {Kind: RemoveDisk, Disk: "data"},
	} {
		if got := record.NounOf("web"); got != want {
			t.Errorf("got %q, want %q", got, want)
		}
	}
}
