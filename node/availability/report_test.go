package availability

import (
	"reflect"
	"slices"
	"testing"
	"time"
)

// story collects facts about the guest web, which was created at second 0.
type story struct {
	Facts
	number uint64
}

func (s *story) watch(node, boot string, from, until int64) *story {
	s.Watches = append(s.Watches, Watch{ID: uint64(len(s.Watches) + 1), Node: node, Boot: boot, From: from, Until: until})
	s.number = 0
	return s
}

func (s *story) closed() *story {
	s.Watches[len(s.Watches)-1].IsClosed = true
	return s
}

func (s *story) sees(at int64, epoch uint64, state State) *story {
	s.number++
	s.Changes = append(s.Changes, Change{Guest: "id", Name: "web", Watch: uint64(len(s.Watches)), Number: s.number, Time: at, Epoch: epoch, State: state})
	return s
}

func (s *story) missesOne() *story {
	s.number++
	return s
}

func (s *story) takesOver(at int64, cause string) *story {
	s.Takeovers = append(s.Takeovers, Takeover{Guest: "id", Epoch: 2, Time: at, From: "a", To: "b", Cause: cause})
	return s
}

func (s *story) lastHeard(at int64) *story {
	s.Takeovers[len(s.Takeovers)-1].LastContact = at
	return s
}

// picture has a letter for each of the first 12 seconds.
func picture(facts Facts) (text string) {
	letters := map[Times]string{
		{}: " ", {UpSeconds: 1}: "#", {UpSeconds: 1, UnprotectedSeconds: 1}: "u", {PlannedSeconds: 1}: "p", {UnplannedSeconds: 1}: "d", {UnknownSeconds: 1}: "?",
	}
	for _, guest := range Compute(facts, Query{Since: time.Unix(0, 0), Until: time.Unix(12, 0), Slices: 12}).Guests {
		for _, times := range guest.Slices {
			text += letters[times]
		}
	}
	return text
}

func TestTimeline(t *testing.T) {
	onA := func(until int64) *story { return new(story).watch("a", "1", 0, until).sees(0, 1, Protected) }
	for name, c := range map[string]struct {
		story *story
		want  string
	}{
		"nobody has observed it":        {new(story), "????????????"},
		"its owner has gone silent":     {onA(4).watch("b", "1", 0, 12), "####????????"},
		"a change is missing":           {onA(12).missesOne().sees(8, 1, Protected), "#???????####"},
		"a state is of a later release": {onA(12).sees(8, 1, "hibernating"), "########????"},
		"a failover": {
			onA(4).watch("b", "1", 0, 12).takesOver(6, CauseFailure).sees(6, 2, Starting).sees(8, 2, Unprotected), "####dddduuuu",
		},
		"its host dies just after a change": {
			onA(4).sees(4, 1, Unprotected).watch("b", "1", 0, 12).takesOver(7, CauseFailure).sees(8, 2, Unprotected), "####uddduuuu",
		},
		"only that change has arrived": {
			onA(3).sees(4, 1, Unprotected).watch("b", "1", 0, 12).takesOver(7, CauseFailure).sees(8, 2, Unprotected), "####uddduuuu",
		},
		"its owner has outlived its watch": {
			onA(2).watch("b", "1", 0, 12).takesOver(9, CauseFailure).lastHeard(7).sees(9, 2, Unprotected), "##?????dduuu",
		},
		"and nobody knows by how long": {
			onA(2).closed().watch("b", "1", 0, 12).takesOver(9, CauseFailure).sees(9, 2, Unprotected), "##???????uuu",
		},
		"it is lost, removed and restored": {
			onA(2).watch("b", "1", 0, 12).sees(6, 3, Removed).sees(9, 4, Unprotected), "##????   uuu",
		},
		"the former owner was only cut off": {
			onA(12).sees(5, 1, Down).sees(11, 2, Left).watch("b", "1", 0, 12).takesOver(6, CauseFailure).sees(6, 2, Unprotected), "#####duuuuuu",
		},
		"a promotion": {onA(4).watch("b", "1", 0, 12).takesOver(9, CauseManual).sees(9, 2, Unprotected), "####ddddduuu"},
		"a promotion after the agent has stopped": {
			onA(4).closed().watch("b", "1", 0, 12).takesOver(9, CauseManual).sees(9, 2, Unprotected), "####?????uuu",
		},
		"its host boots again":      {onA(4).watch("b", "1", 0, 12).watch("a", "2", 8, 12).sees(8, 1, Starting).sees(9, 1, Protected), "####ddddd###"},
		"only its agent restarts":   {onA(4).watch("b", "1", 0, 12).watch("a", "1", 8, 12).sees(8, 1, Protected), "####????####"},
		"all hosts lose power":      {onA(4).watch("b", "2", 7, 12).watch("a", "2", 9, 12).sees(9, 1, Protected), "####???dd###"},
		"a migration":               {onA(12).sees(4, 2, Left).watch("b", "1", 0, 12).sees(5, 2, Arriving).sees(6, 2, Protected), "####pp######"},
		"it was on a host of 0.5.0": {onA(12).sees(2, 2, Left).sees(10, 3, Protected), "##????????##"},
		"a stop and a start":        {onA(12).sees(2, 1, Stopped).sees(6, 1, Starting).sees(8, 1, Protected), "##pppppp####"},
		"its host is shut down": {
			onA(4).sees(2, 1, Stopped).closed().watch("b", "1", 0, 12).watch("a", "2", 8, 12).sees(8, 1, Starting).sees(9, 1, Protected), "##ppppppp###",
		},
		"its host dies while a snapshot pauses it": {
			onA(4).sees(3, 1, Planned).watch("b", "1", 0, 12).takesOver(6, CauseFailure).sees(6, 2, Starting).sees(8, 2, Unprotected), "###pdddduuuu",
		},
		"its host dies while it starts": {
			onA(4).sees(1, 1, Stopped).sees(3, 1, Starting).watch("b", "1", 0, 12).watch("a", "2", 8, 12).sees(8, 1, Starting).sees(9, 1, Protected), "#pppddddd###",
		},
		"its host dies while it stops": {
			onA(4).sees(3, 1, Planned).watch("b", "1", 0, 12).watch("a", "2", 8, 12).sees(8, 1, Stopped), "###ppppppppp",
		},
		"its host stops it, and reboots": {
			onA(4).sees(3, 1, Planned).closed().watch("b", "1", 0, 12).watch("a", "2", 8, 12).sees(8, 1, Starting).sees(9, 1, Protected), "###pppppp###",
		},
		"its host boots again, and looks for its QEMU": {
			onA(4).sees(3, 1, Planned).watch("b", "1", 0, 12).watch("a", "2", 8, 12).sees(8, 1, Unknown).sees(9, 1, Stopped), "###ppppp?ppp",
		},
		"and then starts it": {
			onA(4).sees(3, 1, Planned).watch("b", "1", 0, 12).watch("a", "2", 8, 12).sees(8, 1, Unknown).sees(9, 1, Starting), "###pdddd?ddd",
		},
		"it stays stopped after a crash": {onA(6).sees(2, 1, Crashed).watch("a", "1", 6, 12).sees(6, 1, Stopped), "##dddddddddd"},
		"it is removed and restored":     {onA(12).sees(3, 1, Removed).sees(8, 2, Starting).sees(9, 2, Protected), "###     p###"},
	} {
		facts := c.story.Facts
		facts.Guests = []Guest{{UUID: "id", Name: "web"}}
		if got := picture(facts); got != c.want {
			t.Errorf("%s: %q, want %q", name, got, c.want)
		}

		facts.Changes, facts.Watches = slices.Concat(facts.Changes, facts.Changes), slices.Concat(facts.Watches, facts.Watches)
		slices.Reverse(facts.Changes)
		if got := picture(facts); got != c.want {
			t.Errorf("%s, reversed and twice: %q, want %q", name, got, c.want)
		}
	}
}

func TestSums(t *testing.T) {
	s := new(story).watch("a", "1", 0, 90).sees(0, 1, Protected).sees(40, 1, Down).sees(50, 1, Stopped).sees(70, 1, Unprotected)
	s.takesOver(45, CauseFailure).takesOver(45, CauseFailure).takesOver(5, CauseDrill)
	s.Takeovers[1].Lost = LostMemory
	s.Guests = []Guest{{UUID: "id", Name: "renamed"}}
	s.Backups = []Backup{
		{Guest: "id", TimeMS: 5000}, {Guest: "id", TimeMS: 30000}, {Guest: "id", TimeMS: 30000},
		{Guest: "id", TimeMS: 31000, IsTest: true}, {Guest: "id", TimeMS: 32000, IsTest: true, HasFailed: true},
	}

	got := Compute(s.Facts, Query{Since: time.Unix(10, 0), Until: time.Unix(110, 0)}).Guests
	want := []GuestReport{{
		UUID: "id", VM: "renamed", Availability: new(50.0 / 80),
		Times:       Times{UpSeconds: 50, UnprotectedSeconds: 20, PlannedSeconds: 20, UnplannedSeconds: 10, UnknownSeconds: 20},
		OutageCount: 1, Outages: []Outage{{timeOf(40), 10}},
		Failovers: []FailoverReport{{Time: timeOf(45), From: "a", To: "b", Cause: CauseFailure, Lost: LostMemory}},
		Backups:   1, LastBackup: timeOf(30), RestoreTestsPassed: 1, RestoreTestsFailed: 1,
	}}
	if !reflect.DeepEqual(got, want) {
		t.Errorf("got  %+v\nwant %+v", got, want)
	}
}

func TestGuestsAreKnownByID(t *testing.T) {
	s := new(story).watch("a", "1", 0, 12).sees(0, 1, Protected).sees(4, 1, Removed)
	s.Changes = append(s.Changes, Change{Guest: "other", Name: "web", Created: 6, Watch: 1, Number: 1, Time: 8, State: Unprotected, IsNew: true})
	s.Guests = []Guest{{UUID: "other", Name: "web", Created: 6}}

	if got := picture(s.Facts); got != "####        "+"        uuuu" {
		t.Errorf("%q", got)
	}
	later := Compute(s.Facts, Query{Since: time.Unix(5, 0), Until: time.Unix(12, 0)}).Guests
	if len(later) != 1 || later[0].Removed {
		t.Errorf("after the removal: %+v", later)
	}
}
