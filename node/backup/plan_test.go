package backup

import (
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"vmctl/node/api"
	"vmctl/node/guest"
	"vmctl/node/records"
	"vmctl/snapshot"
	"vmctl/snapshot/schedule"
	"vmctl/vm"
)

// testTime returns a time in December 2026, where day 1 is a Monday.
func at(day, hour int) time.Time { return time.Date(2026, 12, 6+day, hour, 0, 0, 0, time.UTC) }

// TestDueAndLate checks that missed runs result in one backup, on whichever node owns the guest,
// and that two consecutive misses count as late.
func TestDueAndLate(t *testing.T) {
	daily := &records.BackupPlan{Schedule: "daily", Since: at(1, 12)}
	for _, test := range []struct {
		name        string
		plan        *records.BackupPlan
		begun, last time.Time
		now         time.Time
		due, late   bool
	}{
		{"no plan", nil, time.Time{}, time.Time{}, at(5, 0), false, false},
		{"by hand", &records.BackupPlan{Since: at(1, 12)}, time.Time{}, time.Time{}, at(30, 0), false, false},
		{"of a newer vmctl", &records.BackupPlan{Schedule: "at dawn", Since: at(1, 12)}, time.Time{}, time.Time{}, at(30, 0), false, false},
		{"not yet", daily, time.Time{}, time.Time{}, at(1, 23), false, false},
		{"first", daily, time.Time{}, time.Time{}, at(2, 0), true, false},
		{"first missed", daily, time.Time{}, time.Time{}, at(2, 23), true, false},
		{"both missed", daily, time.Time{}, time.Time{}, at(3, 3), true, true},
		{"begun after a week", daily, at(8, 1), at(1, 13), at(8, 2), false, true},
		{"made after a week", daily, at(8, 1), at(8, 1), at(8, 2), false, false},
		{"the clock was ahead", daily, at(20, 0), at(20, 0), at(3, 1), true, false},
		{"the clock was ahead when it was planned", &records.BackupPlan{Schedule: "daily", Since: at(20, 0)}, time.Time{}, time.Time{}, at(3, 1), true, false},
		{"and it was done since", &records.BackupPlan{Schedule: "daily", Since: at(20, 0)}, at(3, 1), at(3, 1), at(3, 2), false, false},
		{"the other node's clock is ahead", daily, at(3, 1), at(3, 1), at(3, 1).Add(-time.Minute), false, false},
		{"the place is away", daily, at(5, 0), at(3, 0), at(5, 1), false, false},
		{"the place is away for long", daily, at(5, 0), at(3, 0), at(5, 3), false, true},
	} {
		r := records.BackupGuest{Begun: test.begun, Last: test.last}
		if _, is := due(test.plan, r, test.now); is != test.due {
			t.Errorf("%s: due %t", test.name, is)
		}
		if is := late(test.plan, r, test.now); is != test.late {
			t.Errorf("%s: late %t", test.name, is)
		}
	}
}

// TestQuiesceFallback checks that a guest is backed up even if freezing fails, and that other
// failures are still returned.
func TestNotQuiesced(t *testing.T) {
	b := newBench(t)
	for _, test := range []struct {
		name           string
		wanted, freeze bool // freeze: freezing succeeds
		works          bool
		tries          string
	}{
		{"not asked for", false, false, true, "[false]"},
		{"frozen", true, true, true, "[true]"},
		{"a script fails", true, false, true, "[true false]"},
		{"no room", true, false, false, "[true false]"},
	} {
		var tries []bool
		one, err := b.calmly(test.name, test.wanted, func(quiesce bool) (one snapshot.Snapshot, err error) {
			if tries = append(tries, quiesce); quiesce && !test.freeze || !test.works {
				return one, fmt.Errorf("try %d", len(tries))
			}
			one.Quiesced = quiesce
			return one, nil
		})
		if (err == nil) != test.works || one.Quiesced != (test.wanted && test.freeze) || fmt.Sprint(tries) != test.tries {
			t.Errorf("%s: tried are %v: %+v, %v", test.name, tries, one, err)
		}
	}
}

// TestMatchPlan checks that a guest's own plan takes precedence over the plan for all guests.
func TestPlanOf(t *testing.T) {
	all, own := records.BackupPlan{Schedule: "daily"}, records.BackupPlan{VM: "web", Schedule: "hourly"}
	for _, plans := range [][]records.BackupPlan{{all, own}, {own, all}} {
		if a, b := planOf(plans, "web"), planOf(plans, "db"); a.Schedule != "hourly" || b.Schedule != "daily" {
			t.Errorf("web: %+v, db: %+v", a, b)
		}
	}
	if p := planOf([]records.BackupPlan{own}, "db"); p != nil {
		t.Errorf("of nobody: %+v", p)
	}
}

// TestEffectivePlan checks that a new guest has missed no runs, and that test guests and the peer's
// guests have no plan.
func TestPlanFor(t *testing.T) {
	b := newBench(t)
	plans := []records.BackupPlan{{Schedule: "daily", Since: at(1, 0)}}
	add := func(name string, mine bool) *guest.Guest {
		g := b.Commands.Guests.New(vm.Spec{Name: name, UUID: name})
		if mine {
			g.Place("a", 1)
		}
		return g
	}
	if plan := planFor(plans, add("web", true)); plan == nil || time.Since(plan.Since) > time.Hour {
		t.Errorf("of a new guest: %+v", plan)
	}
	ofTest := b.Commands.Guests.New(vm.Spec{
		Name: trialPrefix + "4kqx7zpa", UUID: "of-test", CPUs: 1, Protection: vm.Protection{Level: vm.ProtectNone}, Restart: vm.Restart{Policy: vm.RestartNever},
	})
	ofTest.Place("a", 1)
	for _, g := range []*guest.Guest{add("db", false), ofTest} {
		if plan := planFor(plans, g); plan != nil {
			t.Errorf("%s: %+v", g.Name(), plan)
		}
	}
}

// TestUserGuestWithTestPrefix checks that a user's guest named like a test guest is backed up and
// not removed.
func TestUsersGuestOfThatName(t *testing.T) {
	b := newBench(t)
	g := b.Commands.Guests.New(vm.Spec{
		Name: trialPrefix + "database", UUID: "users", CPUs: 1, NICs: []vm.NIC{{Type: vm.NICUser}},
		Protection: vm.Protection{Level: vm.ProtectNone}, Restart: vm.Restart{Policy: vm.RestartNever},
	})
	g.Place("a", 1)
	b.Commands.Guests.Add(g)
	if planFor([]records.BackupPlan{{Schedule: "daily"}}, g) == nil {
		t.Error("it is not backed up")
	}
	b.sweep(t.Context())
	if b.Commands.Guests.Get(g.ID) == nil || g.Now().Gone {
		t.Error("it was removed")
	}
}

// TestExpiredBackups checks that the newest good backup and the newest tested backup are retained
// under any policy.
func TestRejected(t *testing.T) {
	var mine []there
	for day := 1; day <= 5; day++ {
		id := fmt.Sprint("day", day)
		mine = append(mine, there{Snapshot: snapshot.Snapshot{Record: snapshot.Record{ID: id, Time: at(day, 0)}, Key: id}})
	}
	mine[0].Description = "before the upgrade"
	tried := func(id, failed string) []records.BackupGuest {
		return []records.BackupGuest{{Tried: &records.BackupTrial{ID: id, Failed: failed}}}
	}
	for _, test := range []struct {
		name   string
		policy schedule.Policy
		known  []records.BackupGuest
		gone   string
	}{
		{"no policy", schedule.Policy{}, nil, ""},
		{"last two", schedule.Policy{Last: 2}, nil, "day3 day2 day1"},
		{"tried", schedule.Policy{Last: 2}, tried("day2", ""), "day3 day1"},
		{"described", schedule.Policy{Last: 1}, nil, "day4 day3 day2"},
		{"the newest does not start", schedule.Policy{Last: 1}, tried("day5", "silent"), "day3 day2 day1"},
	} {
		var gone []string
		for _, t := range rejected(test.policy, test.name == "described", mine, test.known, at(6, 0)) {
			gone = append(gone, t.ID)
		}
		if got := strings.Join(gone, " "); got != test.gone {
			t.Errorf("%s: gone are %q, not %q", test.name, got, test.gone)
		}
	}
}

// TestFutureDatedBackup checks that a backup dated years ahead neither displaces later backups nor
// is selected instead of them.
func TestClockWasAhead(t *testing.T) {
	var mine []there
	var before []string
	for _, one := range []struct {
		id   string
		time time.Time
	}{{"first", at(1, 0)}, {"ahead", at(3650, 0)}, {"second", at(2, 0)}, {"third", at(3, 0)}} {
		mine = append(mine, there{Snapshot: snapshot.Snapshot{Record: snapshot.Record{ID: one.id, Time: one.time, Before: before}, Key: one.id}})
		before = append([]string{one.id}, before...)
	}
	slices.SortFunc(mine, func(x, y there) int { return x.Time.Compare(y.Time) })
	if newest := last(mine); newest.ID != "third" {
		t.Errorf("the newest is %s", newest.ID)
	}
	var gone []string
	for _, t := range rejected(schedule.Policy{Last: 1}, true, mine, nil, at(3, 1)) {
		gone = append(gone, t.ID)
	}
	if got := strings.Join(gone, " "); got != "second first" {
		t.Errorf("gone are %q", got)
	}
	if gone := rejected(schedule.Policy{Last: 1}, true, mine, nil, at(-3650, 0)); len(gone) > 0 {
		t.Errorf("while the clock is behind, gone are %+v", gone)
	}
}

func used(t *testing.T, dir string) (total int64) {
	t.Helper()
	err := filepath.Walk(dir, func(_ string, info os.FileInfo, err error) error {
		if err == nil && info.Mode().IsRegular() {
			total += info.Size()
		}
		return err
	})
	if err != nil {
		t.Fatal(err)
	}
	return total
}

// TestDueForTest checks that a restore test is due weekly in each target that has a backup.
func TestUntried(t *testing.T) {
	rows := []records.BackupGuest{
		{VM: "new", Place: "a", Last: at(1, 0)}, {VM: "new", Place: "b", Last: at(1, 0)}, {VM: "none", Place: "a"},
		{VM: "tried", Place: "a", Last: at(9, 0)}, {VM: "tried", Place: "b", Last: at(1, 0), Tried: &records.BackupTrial{Time: at(2, 0)}},
	}
	for day, want := range map[int]string{3: "new/a new/b tried/a", 8: "new/a new/b tried/a", 9: "new/a new/b tried/a tried/b"} {
		var got []string
		for _, r := range untried(rows, at(day, 0)) {
			got = append(got, r.VM+"/"+r.Place)
		}
		if strings.Join(got, " ") != want {
			t.Errorf("on day %d: %q, not %q", day, got, want)
		}
	}
}

// TestPastScheduleIsRejected checks that a schedule that can never be due is refused, since the
// user would rely on backups that never run.
func TestScheduleThatIsOver(t *testing.T) {
	b := newBench(t)
	_, err := b.AddPlace(t.Context(), api.BackupPlaceOptions{Name: "nas", URL: "dir:" + t.TempDir()})
	b.must(err)
	if _, err := b.PlanBackups(t.Context(), "nas", api.BackupPlan{Schedule: "2026-01-02 22:00"}); code(err) != api.Usage || !strings.Contains(fmt.Sprint(err), "is over") {
		t.Errorf("%v", err)
	}
}
