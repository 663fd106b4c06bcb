package backup

import (
	"fmt"
	"reflect"
	"strings"
	"testing"
	"time"

	"github.com/google/uuid"

	"vmctl/node/api"
	"vmctl/node/guest"
	"vmctl/node/records"
	"vmctl/node/service/snapshots/snapshotstest"
	"vmctl/vm/specs"
)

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
		{
			"the clock was ahead when it was planned", &records.BackupPlan{Schedule: "daily", Since: testTime(20, 0)},
			time.Time{}, time.Time{}, testTime(3, 1), true, false,
		},
		{"and it was done since", &records.BackupPlan{Schedule: "daily", Since: testTime(20, 0)}, testTime(3, 1), testTime(3, 1), testTime(3, 2), false, false},
		{"but not lately", &records.BackupPlan{Schedule: "daily", Since: testTime(3000, 0)}, testTime(8, 1), testTime(3, 1), testTime(8, 2), false, true},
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

// TestEffectivePlan checks that a new guest has missed no runs, and that test guests and other nodes'
// guests have no plan.
func TestEffectivePlan(t *testing.T) {
	b := newFixture(t)
	plans := []records.BackupPlan{{Schedule: "daily", Since: testTime(1, 0)}}
	add := func(name string, mine bool) *guest.Guest {
		g := b.Host.Guests.NewGuest(specs.Spec{Name: name, UUID: name})
		if mine {
			g.SetOwner("a", 1)
		}
		return g
	}
	if plan := effectivePlan(plans, add("web", true)); plan == nil || time.Since(plan.Since) > time.Hour {
		t.Errorf("the plan of a new guest is %+v", plan)
	}
	testGuest := b.Host.Guests.NewGuest(specs.Spec{
		Name: testGuestPrefix + "4kqx7zpa", UUID: markAsTestUUID(uuid.New()).String(), CPUs: 1,
		Protection: specs.Protection{Level: specs.ProtectNone}, Restart: specs.Restart{Policy: specs.RestartNever},
	})
	testGuest.SetOwner("a", 1)
	for _, g := range []*guest.Guest{add("db", false), testGuest} {
		if plan := effectivePlan(plans, g); plan != nil {
			t.Errorf("%s: %+v", g.Name(), plan)
		}
	}
}

// TestPastScheduleIsRejected checks that a schedule that can never be due is refused, since the
// user would rely on backups that never run.
func TestPastScheduleIsRejected(t *testing.T) {
	b := newFixture(t)
	_, err := b.AddPlace(t.Context(), api.BackupTargetOptions{Name: "nas", URL: "dir:" + t.TempDir()})
	b.Must(err)
	_, err = b.PlanBackups(t.Context(), "nas", api.BackupPlan{Schedule: "2026-01-02 22:00"})
	if snapshotstest.ErrorCode(err) != api.Usage || !strings.Contains(fmt.Sprint(err), "is over") {
		t.Errorf("%v", err)
	}
}

func TestAddingReplacesNothing(t *testing.T) {
	b := newFixture(t)
	dir := b.addDirectoryTarget("nas")
	_, err := b.AddPlace(t.Context(), api.BackupTargetOptions{Name: "nas", URL: "dir:" + dir, IfAbsent: true})
	if snapshotstest.ErrorCode(err) != api.Conflict {
		t.Errorf("a second target of one name: %v", err)
	}

	_, err = b.PlanBackups(t.Context(), "nas", api.BackupPlan{Schedule: "daily", IfAbsent: true})
	b.Must(err)
	_, err = b.PlanBackups(t.Context(), "nas", api.BackupPlan{Schedule: "weekly", IfAbsent: true})
	plans, _ := b.catalog.plans("nas")
	if snapshotstest.ErrorCode(err) != api.Conflict || plans[0].Schedule != "daily" {
		t.Errorf("a second schedule leaves %+v: %v", plans, err)
	}

	_, err = b.PlanBackups(t.Context(), "nas", api.BackupPlan{Off: true})
	b.Must(err)
	_, err = b.PlanBackups(t.Context(), "nas", api.BackupPlan{Schedule: "weekly", IfAbsent: true})
	b.Must(err)
}

func TestScheduleIsNotSavedOverANewerOne(t *testing.T) {
	b := newFixture(t)
	b.addDirectoryTarget("nas")
	b.AddGuest("till")
	save := func(guest string, last int, seen api.BackupPlanSettings) error {
		plan := api.BackupPlan{VM: guest, Schedule: "daily", Keep: api.BackupRetention{Last: last}, IfUnchanged: &seen}
		_, err := b.PlanBackups(t.Context(), "nas", plan)
		return err
	}
	keeping := func(last int) api.BackupPlanSettings {
		return api.BackupPlanSettings{Schedule: "daily", Keep: api.BackupRetention{Last: last}}
	}

	for i, step := range []struct {
		guest     string
		last      int
		seen      api.BackupPlanSettings
		isRefused bool
	}{
		{"", 2, keeping(2), true}, // it has been removed
		{"", 2, api.BackupPlanSettings{}, false},
		{"", 30, keeping(2), false},
		{"", 2, keeping(2), true},
		{"till", 2, keeping(2), true},
		{"till", 5, keeping(30), false},
		{"till", 2, keeping(30), true},
		{"till", 2, keeping(5), false},
	} {
		err := save(step.guest, step.last, step.seen)
		if (err != nil) != step.isRefused || (err != nil && snapshotstest.ErrorCode(err) != api.Conflict) {
			t.Errorf("step %d: %v", i, err)
		}
	}

	_, err := b.PlanBackups(t.Context(), "nas", api.BackupPlan{Off: true, IfUnchanged: new(keeping(2))})
	if snapshotstest.ErrorCode(err) != api.Conflict {
		t.Errorf("the removal of a changed schedule: %v", err)
	}
	_, err = b.PlanBackups(t.Context(), "nas", api.BackupPlan{Off: true, IfUnchanged: new(keeping(30))})
	b.Must(err)
}

func TestReplacedTargetIsTold(t *testing.T) {
	b := newFixture(t)
	dir := b.addDirectoryTarget("nas")
	b.Must(b.CheckPlaceIsAt("nas", "dir:"+dir))
	if err := b.CheckPlaceIsAt("nas", "dir:/mnt/former"); snapshotstest.ErrorCode(err) != api.Conflict {
		t.Errorf("got %v", err)
	}
}

// Only an admin may list the targets, but an operator must choose one.
func TestListOfBackupsNamesTheTargets(t *testing.T) {
	b := newFixture(t)
	b.addDirectoryTarget("nas")
	list, err := b.Targets.Backups(t.Context(), "")
	if err != nil || strings.Join(list.Places, " ") != "nas" {
		t.Errorf("the targets are %q: %v", list.Places, err)
	}

	past := records.BackupTarget{Name: "past", URL: "s3:https://s3.example.com/bucket?as-of=2026-01-02T03:04:05Z"}
	if names := writableNames([]records.BackupTarget{past}, nil); len(names) > 0 {
		t.Errorf("the read-only targets %q are offered", names)
	}
}

func TestSurprisingSchedulesAreExplained(t *testing.T) {
	b := newFixture(t)
	b.addDirectoryTarget("nas")
	b.AddGuest("till")

	for _, step := range []struct {
		plan api.BackupPlan
		want string
	}{
		{api.BackupPlan{Schedule: "daily", Keep: api.BackupRetention{Last: 2}}, ""},
		{api.BackupPlan{VM: "till", Schedule: "02:00,14:00"}, "means the minutes"},
		{api.BackupPlan{VM: "till", Off: true}, "now applies to till, also to its existing backups: daily; retention: 2 last"},
	} {
		got, err := b.PlanBackups(t.Context(), "nas", step.plan)
		if err != nil || !strings.Contains(got.Warning, step.want) || (got.Warning == "") != (step.want == "") {
			t.Errorf("%+v gives the warning %q: %v", step.plan, got.Warning, err)
		}
	}
}

// No schedule prunes the backups of a removed guest.
func TestCommonScheduleIsNotAnnouncedForRemovedGuest(t *testing.T) {
	b := newFixture(t)
	b.addDirectoryTarget("nas")
	_, err := b.PlanBackups(t.Context(), "nas", api.BackupPlan{Schedule: "daily"})
	b.Must(err)
	plan := records.BackupPlan{VM: "web-uuid", VMName: "web"}
	b.Must(b.catalog.update(records.BackupPlanKey("nas", plan.VM), func(r *records.BackupCatalogEntry) error { r.Plan = &plan; return nil }))

	got, err := b.PlanBackups(t.Context(), "nas", api.BackupPlan{VM: "web", Off: true})
	if err != nil || got.Warning != "" {
		t.Errorf("got the warning %q: %v", got.Warning, err)
	}
}

func TestRemoveScheduleOfRemovedGuest(t *testing.T) {
	b := newFixture(t)
	b.addDirectoryTarget("nas")
	b.AddGuest("present")
	b.backup("nas", b.snapshot("old", "first", snapshotstest.RandomBytes(1, 4096)))
	for _, plan := range []records.BackupPlan{{VM: "web-uuid", VMName: "web"}, {VM: "old-uuid"}, {VM: "nameless-uuid"}} {
		b.Must(b.catalog.update(records.BackupPlanKey("nas", plan.VM), func(r *records.BackupCatalogEntry) error { r.Plan = &plan; return nil }))
	}
	for name, wasOff := range map[string]bool{"web": false, "old": false, "nameless-uuid": false, "present": true, "": true} {
		if got, err := b.PlanBackups(t.Context(), "nas", api.BackupPlan{VM: name, Off: true}); err != nil || got.WasOff != wasOff {
			t.Errorf("%q: got %+v, %v", name, got, err)
		}
	}
	if plans, err := b.catalog.plans("nas"); err != nil || len(plans) > 0 {
		t.Errorf("the plans %+v remain: %v", plans, err)
	}
	if _, err := b.PlanBackups(t.Context(), "nas", api.BackupPlan{VM: "web", Off: true}); snapshotstest.ErrorCode(err) != api.NotFound {
		t.Errorf("an unknown guest: %v", err)
	}
}

// TestBackupDatedAheadHidesNoOther checks that `vm ls` does not show an old backup in a second target as the newest for years.
func TestBackupDatedAheadHidesNoOther(t *testing.T) {
	b := newFixture(t)
	for target, days := range map[string]int{"attic": 3000, "nas": -2, "usb": 3000} {
		b.Must(b.catalog.updateStatus("web-uuid", target, func(r *records.BackupStatus) { r.Last = time.Now().AddDate(0, 0, days) }))
	}
	if status := b.catalog.GuestBackupStatus("web-uuid"); status.Place != "nas" {
		t.Errorf("the newest backup is in %s", status.Place)
	}
}

func TestScheduleComesBackWithEveryField(t *testing.T) {
	want := api.BackupPlan{
		VM: "till", Schedule: "daily", NoMemory: true, Quiesce: new(true),
		Keep: api.BackupRetention{Last: 1, Hourly: 2, Daily: 3, Weekly: 4, Monthly: 5, Yearly: 6},
	}
	unset := snapshotstest.UnsetFields(want)
	if strings.Join(unset, " ") != "if_absent if_unchanged next_runs off removed_vm warning was_off" { // those are no settings
		t.Errorf("the test leaves %q unset", unset)
	}

	lost := newFixture(t)
	dir := lost.addDirectoryTarget("nas")
	lost.AddGuest("till")
	_, err := lost.PlanBackups(t.Context(), "nas", want)
	lost.Must(err)
	lost.backup("nas", lost.snapshot("till", "first", snapshotstest.RandomBytes(1, 4096)))

	rebuilt := otherSite(t, "b", dir)
	found, err := rebuilt.selectBackup(t.Context(), "till", api.BackupRestoreOptions{})
	rebuilt.Must(err)
	_, err = rebuilt.reschedule(t.Context(), found, rebuilt.AddGuest("till").ID, "till", false)
	rebuilt.Must(err)

	got := rebuilt.targetStatus(t.Context(), found.target).Plans
	if len(got) != 1 || !reflect.DeepEqual(got[0], want) {
		t.Errorf("the plans are %+v", got)
	}
}
