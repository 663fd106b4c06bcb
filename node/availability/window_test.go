package availability

import (
	"testing"
	"time"
)

func TestAdjacentReportsCountNothingTwice(t *testing.T) {
	s := new(story).watch("a", "1", 0, 20).sees(0, 1, Protected).takesOver(10, CauseFailure)
	s.Backups = []Backup{{Guest: "id", TimeMS: 10400}}

	var failovers, backups int
	for _, since := range []int64{0, 10} {
		guest := Compute(s.Facts, Query{Since: time.Unix(since, 0), Until: time.Unix(since+10, 0)}).Guests[0]
		failovers += len(guest.Failovers)
		backups += guest.Backups
	}
	if failovers != 1 || backups != 1 {
		t.Errorf("the reports have %d failovers and %d backups, want one of each", failovers, backups)
	}
}

func TestBootWithAnOldClockAddsNoTimeBeforeTheCreation(t *testing.T) {
	s := new(story).watch("b", "1", 0, 12)
	s.watch("a", "1", 0, 9).sees(6, 1, Starting).sees(7, 1, Protected)
	s.watch("a", "2", 0, 1).sees(0, 1, Protected).closed() // until its clock is set
	s.watch("a", "2", 10, 12).sees(10, 1, Protected)
	s.Guests = []Guest{{UUID: "id", Name: "web", Created: 6}}
	for i := range s.Changes {
		s.Changes[i].Created = 6
	}

	const want = "#     p##d##"
	if got := picture(s.Facts); got != want {
		t.Errorf("%q, want %q", got, want)
	}
}
