package backup

import (
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/google/uuid"

	"vmctl/node/api"
	"vmctl/node/guest"
	"vmctl/node/records"
	"vmctl/snapshot"
	"vmctl/snapshot/schedule"
	"vmctl/vm"
)

// testTime returns a time in December 2026, where day 1 is a Monday.
func testTime(day, hour int) time.Time { return time.Date(2026, 12, 6+day, hour, 0, 0, 0, time.UTC) }

// TestDueAndLate checks that missed runs result in one backup, on whichever node owns the guest,
// and that two consecutive misses count as late.
func TestDueAndLate(t *testing.T) {
	daily := &records.BackupPlan{Schedule: "daily", Since: testTime(1, 12)}
	for _, test := range []struct {
		name        string
		plan        *records.BackupPlan
		begun, last time.Time
		now         time.Time
		due, late   bool
	}{
		{"no plan", nil, time.Time{}, time.Time{}, testTime(5, 0), false, false},
		{"by hand", &records.BackupPlan{Since: testTime(1, 12)}, time.Time{}, time.Time{}, testTime(30, 0), false, false},
		{"of a newer vmctl", &records.BackupPlan{Schedule: "at dawn", Since: testTime(1, 12)}, time.Time{}, time.Time{}, testTime(30, 0), false, false},
		{"not yet", daily, time.Time{}, time.Time{}, testTime(1, 23), false, false},
		{"first", daily, time.Time{}, time.Time{}, testTime(2, 0), true, false},
		{"first missed", daily, time.Time{}, time.Time{}, testTime(2, 23), true, false},
		{"both missed", daily, time.Time{}, time.Time{}, testTime(3, 3), true, true},
		{"begun after a week", daily, testTime(8, 1), testTime(1, 13), testTime(8, 2), false, true},
		{"made after a week", daily, testTime(8, 1), testTime(8, 1), testTime(8, 2), false, false},
		{"the clock was ahead", daily, testTime(20, 0), testTime(20, 0), testTime(3, 1), true, false},
		{"the clock was ahead when it was planned", &records.BackupPlan{Schedule: "daily", Since: testTime(20, 0)}, time.Time{}, time.Time{}, testTime(3, 1), true, false},
		{"and it was done since", &records.BackupPlan{Schedule: "daily", Since: testTime(20, 0)}, testTime(3, 1), testTime(3, 1), testTime(3, 2), false, false},
		{"the other node's clock is ahead", daily, testTime(3, 1), testTime(3, 1), testTime(3, 1).Add(-time.Minute), false, false},
		{"the place is away", daily, testTime(5, 0), testTime(3, 0), testTime(5, 1), false, false},
		{"the place is away for long", daily, testTime(5, 0), testTime(3, 0), testTime(5, 3), false, true},
	} {
		r := records.BackupStatus{Begun: test.begun, Last: test.last}
		if _, got := isDue(test.plan, r, test.now); got != test.due {
			t.Errorf("%s: due %t", test.name, got)
		}
		if got := isLate(test.plan, r, test.now); got != test.late {
			t.Errorf("%s: late %t", test.name, got)
		}
	}
}

// TestQuiesceFallback checks that a guest is backed up even if freezing fails, and that other
// failures are still returned.
func TestQuiesceFallback(t *testing.T) {
	b := newFixture(t)
	for _, test := range []struct {
		name           string
		wanted, freeze bool // wanted: the plan asks for quiescing; freeze: the guest's freeze succeeds
		works          bool
		tries          string
	}{
		{"not asked for", false, false, true, "[false]"},
		{"frozen", true, true, true, "[true]"},
		{"a script fails", true, false, true, "[true false]"},
		{"no room", true, false, false, "[true false]"},
	} {
		var tries []bool
		snap, err := b.takeWithQuiesceFallback(test.name, test.wanted, func(quiesce bool) (snap snapshot.Snapshot, err error) {
			if tries = append(tries, quiesce); quiesce && !test.freeze || !test.works {
				return snap, fmt.Errorf("try %d", len(tries))
			}
			snap.Quiesced = quiesce
			return snap, nil
		})
		if (err == nil) != test.works || snap.Quiesced != (test.wanted && test.freeze) || fmt.Sprint(tries) != test.tries {
			t.Errorf("%s: attempts %v: %+v, %v", test.name, tries, snap, err)
		}
	}
}

// TestMatchPlan checks that a guest's own plan takes precedence over the plan for all guests.
func TestMatchPlan(t *testing.T) {
	all, own := records.BackupPlan{Schedule: "daily"}, records.BackupPlan{VM: "web", Schedule: "hourly"}
	for _, plans := range [][]records.BackupPlan{{all, own}, {own, all}} {
		if a, b := matchPlan(plans, "web"), matchPlan(plans, "db"); a.Schedule != "hourly" || b.Schedule != "daily" {
			t.Errorf("web: %+v, db: %+v", a, b)
		}
	}
	if p := matchPlan([]records.BackupPlan{own}, "db"); p != nil {
		t.Errorf("a guest without a plan matched %+v", p)
	}
}

// TestEffectivePlan checks that a new guest has missed no runs, and that test guests and the peer's
// guests have no plan.
func TestEffectivePlan(t *testing.T) {
	b := newFixture(t)
	plans := []records.BackupPlan{{Schedule: "daily", Since: testTime(1, 0)}}
	add := func(name string, mine bool) *guest.Guest {
		g := b.Commands.Guests.NewGuest(vm.Spec{Name: name, UUID: name})
		if mine {
			g.SetOwner("a", 1)
		}
		return g
	}
	if plan := effectivePlan(plans, add("web", true)); plan == nil || time.Since(plan.Since) > time.Hour {
		t.Errorf("the plan of a new guest is %+v", plan)
	}
	testGuest := b.Commands.Guests.NewGuest(vm.Spec{
		Name: testGuestPrefix + "4kqx7zpa", UUID: markAsTestUUID(uuid.New()).String(), CPUs: 1,
		Protection: vm.Protection{Level: vm.ProtectNone}, Restart: vm.Restart{Policy: vm.RestartNever},
	})
	testGuest.SetOwner("a", 1)
	for _, g := range []*guest.Guest{add("db", false), testGuest} {
		if plan := effectivePlan(plans, g); plan != nil {
			t.Errorf("%s: %+v", g.Name(), plan)
		}
	}
}

// TestUserGuestWithTestPrefix checks that a user's guest with the name and spec of a test guest is
// backed up and not removed.
func TestUserGuestWithTestPrefix(t *testing.T) {
	b := newFixture(t)
	g := b.Commands.Guests.NewGuest(vm.Spec{
		Name: testGuestPrefix + "database", UUID: "0b6f3c1e-7a52-4d08-9c33-5e1f2a4b6c7d", CPUs: 1,
		Protection: vm.Protection{Level: vm.ProtectNone}, Restart: vm.Restart{Policy: vm.RestartNever},
	})
	g.SetOwner("a", 1)
	b.Commands.Guests.Add(g)
	if effectivePlan([]records.BackupPlan{{Schedule: "daily"}}, g) == nil {
		t.Fatal("the user's guest has no backup plan")
	}
	b.removeStaleTestGuests(t.Context())
	if b.Commands.Guests.Get(g.ID) == nil || g.State().Removed() {
		t.Error("the user's guest was removed as a stale test guest")
	}
}

// TestExpiredBackups checks that the newest good backup and the newest tested backup are retained
// under any policy.
func TestExpiredBackups(t *testing.T) {
	var backups []storedBackup
	for day := 1; day <= 5; day++ {
		id := fmt.Sprint("day", day)
		backups = append(backups, storedBackup{Snapshot: snapshot.Snapshot{Record: snapshot.Record{ID: id, Time: testTime(day, 0)}, Key: id}})
	}
	backups[0].Description = "before the upgrade"
	tried := func(id, failed string) []records.BackupStatus {
		return []records.BackupStatus{{RestoreTest: &records.RestoreTest{ID: id, Failed: failed}}}
	}
	for _, test := range []struct {
		name    string
		policy  schedule.Policy
		known   []records.BackupStatus
		expired string
	}{
		{"no policy", schedule.Policy{}, nil, ""},
		{"last two", schedule.Policy{Last: 2}, nil, "day3 day2 day1"},
		{"tried", schedule.Policy{Last: 2}, tried("day2", ""), "day3 day1"},
		{"described", schedule.Policy{Last: 1}, nil, "day4 day3 day2"},
		{"the newest does not start", schedule.Policy{Last: 1}, tried("day5", "silent"), "day3 day2 day1"},
	} {
		var expired []string
		for _, t := range expiredBackups(test.policy, test.name == "described", backups, test.known, testTime(6, 0)) {
			expired = append(expired, t.ID)
		}
		if got := strings.Join(expired, " "); got != test.expired {
			t.Errorf("%s: expired %q, want %q", test.name, got, test.expired)
		}
	}
}

// TestFutureDatedBackup checks that a backup dated years ahead neither displaces later backups nor
// is selected instead of them.
func TestFutureDatedBackup(t *testing.T) {
	var backups []storedBackup
	var before []string
	for _, snap := range []struct {
		id   string
		time time.Time
	}{{"first", testTime(1, 0)}, {"ahead", testTime(3650, 0)}, {"second", testTime(2, 0)}, {"third", testTime(3, 0)}} {
		backups = append(backups, storedBackup{Snapshot: snapshot.Snapshot{Record: snapshot.Record{ID: snap.id, Time: snap.time, Before: before}, Key: snap.id}})
		before = append([]string{snap.id}, before...)
	}
	slices.SortFunc(backups, func(x, y storedBackup) int { return x.Time.Compare(y.Time) })
	if newest := newestBackup(backups); newest.ID != "third" {
		t.Errorf("the newest backup is %s", newest.ID)
	}
	var expired []string
	for _, t := range expiredBackups(schedule.Policy{Last: 1}, true, backups, nil, testTime(3, 1)) {
		expired = append(expired, t.ID)
	}
	if got := strings.Join(expired, " "); got != "second first" {
		t.Errorf("expired %q", got)
	}
	if expired := expiredBackups(schedule.Policy{Last: 1}, true, backups, nil, testTime(-3650, 0)); len(expired) > 0 {
		t.Errorf("with the clock behind, expired %+v", expired)
	}
}

func usedBytes(t *testing.T, dir string) (total int64) {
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
func TestDueForTest(t *testing.T) {
	rows := []records.BackupStatus{
		{VM: "new", Target: "a", Last: testTime(1, 0)}, {VM: "new", Target: "b", Last: testTime(1, 0)}, {VM: "none", Target: "a"},
		{VM: "tried", Target: "a", Last: testTime(9, 0)}, {VM: "tried", Target: "b", Last: testTime(1, 0), RestoreTest: &records.RestoreTest{Time: testTime(2, 0)}},
	}
	for day, want := range map[int]string{3: "new/a new/b tried/a", 8: "new/a new/b tried/a", 9: "new/a new/b tried/a tried/b"} {
		var got []string
		for _, r := range dueForTest(rows, testTime(day, 0)) {
			got = append(got, r.VM+"/"+r.Target)
		}
		if strings.Join(got, " ") != want {
			t.Errorf("day %d: got %q, want %q", day, got, want)
		}
	}
}

// TestPastScheduleIsRejected checks that a schedule that can never be due is refused, since the
// user would rely on backups that never run.
func TestPastScheduleIsRejected(t *testing.T) {
	b := newFixture(t)
	_, err := b.AddPlace(t.Context(), api.BackupTargetOptions{Name: "nas", URL: "dir:" + t.TempDir()})
	b.must(err)
	if _, err := b.PlanBackups(t.Context(), "nas", api.BackupPlan{Schedule: "2026-01-02 22:00"}); errorCode(err) != api.Usage || !strings.Contains(fmt.Sprint(err), "is over") {
		t.Errorf("%v", err)
	}
}
