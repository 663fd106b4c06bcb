package migration

import (
	"errors"
	"reflect"
	"testing"
	"time"

	"vmctl/migrate"
	"vmctl/node/api"
	"vmctl/node/operation"
	"vmctl/node/service"
	"vmctl/node/service/hardware"
	"vmctl/node/service/servicetest"
	"vmctl/vm/specs"
)

// newMigrationJob returns a job for a stopped, unprotected guest.
func newMigrationJob(t *testing.T) (*migrationJob, *servicetest.StoppedGuest) {
	t.Helper()
	g := servicetest.NewStoppedGuest(t)
	migrator := &Migrator{Base: service.Base{Node: "a"}, core: g.Core, hardware: new(hardware.Service)}
	op, _ := servicetest.BeginOperation(t, g.Guest, operation.Migrate)
	return &migrationJob{Migrator: migrator, guest: g.Guest, op: op}, g
}

// migrationLevels holds the protection level that an unprotected guest has during each kind of
// migration.
var migrationLevels = map[migrate.Kind]string{
	migrate.KindPreCopy: specs.ProtectResume, migrate.KindPostCopy: specs.ProtectRestart, migrate.KindOffline: specs.ProtectNone,
}

func TestReserveRecordsTheMigration(t *testing.T) {
	for kind, level := range migrationLevels {
		for protect, finalLevel := range map[bool]string{false: specs.ProtectNone, true: specs.ProtectResume} {
			job, g := newMigrationJob(t)
			job.options.Protect, job.diskBytes = protect, 42
			if err := job.Reserve(t.Context(), kind); err != nil {
				t.Fatalf("%s: %v", kind, err)
			}
			now := job.guest.State()
			if now.Record().Spec.Protection.Level != level || g.LeaseLevel() != level || now.Record().NeedsNoReplica ||
				now.MigratingOffline() != (kind == migrate.KindOffline) {
				t.Errorf("%s: the lease has level %s and the state is %+v", kind, g.LeaseLevel(), now)
			}
			if move := now.Record().Migration; move.From != "a" || move.Protection.Level != finalLevel || move.ReservedBytes != 42 {
				t.Errorf("%s, protect %t: the migration record is %+v", kind, protect, move)
			}
		}
	}
}

func TestReserveChangesNothingIfTheStoreFails(t *testing.T) {
	for kind := range migrationLevels {
		job, g := newMigrationJob(t)
		g.BreakStore()
		if err := job.Reserve(t.Context(), kind); err == nil {
			t.Fatalf("%s: the reservation succeeded without a store", kind)
		}
		if now := job.guest.State(); g.LeaseLevel() != specs.ProtectNone || now.Record().Migration != nil || now.MigratingOffline() {
			t.Errorf("%s: the lease has level %s, the migration record is %v, starts blocked: %t",
				kind, g.LeaseLevel(), now.Record().Migration, now.MigratingOffline())
		}
	}
}

func TestMigrationErrorCodes(t *testing.T) {
	for outcome, code := range map[migrate.FailureOutcome]api.Code{
		migrate.Aborted: api.Failed, migrate.Removed: api.Conflict, migrate.MemoryLost: api.Failed,
		migrate.ActivationUnconfirmed: api.Failed, migrate.MemoryUnconfirmed: api.Unreachable,
	} {
		got := api.AsError(migrationAPIError(&migrate.Error{Outcome: outcome, Message: "message", Hint: "hint"}))
		if *got != (api.Error{Code: code, Message: "message", Hint: "hint"}) {
			t.Errorf("%s: got %+v, want code %s", outcome, *got, code)
		}
	}
	for _, err := range []error{nil, errors.New("plain"), api.Errorf(api.Unsafe, "refused")} {
		if got := migrationAPIError(err); got != err {
			t.Errorf("%v became %v", err, got)
		}
	}
}

func TestMigrationStatusInTheAPI(t *testing.T) {
	job := &migrationJob{status: api.Migration{VM: "web", From: "a", To: "b"}}
	got := job.apiStatus(migrate.Status{
		Phase: migrate.Done, Completed: []migrate.PhaseDuration{{Phase: migrate.PreCopy, Took: time.Second}},
		Warnings: []string{"w"}, Offline: true, Paused: true,
		Disks: migrate.DiskProgress{Fraction: 0.1, RemainingSeconds: 2}, MemoryFractionCopied: 0.3, SentBytes: 4,
		Rounds: 5, DirtyRate: 6, LinkRate: 7, Slowdown: 0.8,
		ExpectedDowntime: 9 * time.Second, Downtime: 10 * time.Second,
	})
	want := api.Migration{
		VM: "web", From: "a", To: "b",
		Phase: api.MigrationDone, Phases: []api.MigrationPhase{{Phase: "pre-copy", Seconds: 1}}, Warnings: []string{"w"}, Stopped: true, Paused: true,
		Progress: 0.1, RemainingSeconds: 2, MemoryProgress: 0.3, SentBytes: 4, Rounds: 5, WrittenPerSecond: 6, LinkPerSecond: 7, Slowdown: 0.8,
		ExpectedDowntimeSeconds: 9, DowntimeSeconds: 10,
	}
	if !reflect.DeepEqual(got, want) {
		t.Errorf("got %+v, want %+v", got, want)
	}
	if dryRun := job.apiStatus(migrate.Status{Phase: migrate.DryRunPassed}); dryRun.Phase != api.MigrationChecked || dryRun.Phases == nil {
		t.Errorf("a dry run is reported as %+v", dryRun)
	}
}

// A drain would report the guest as moved.
func TestOnlyADryRunPassesWithoutThePair(t *testing.T) {
	if status, err := endWithoutPair(api.Migration{VM: "web"}, true); err != nil || status.Phase != string(migrate.DryRunPassed) {
		t.Errorf("a dry run ends in phase %q with %v", status.Phase, err)
	}
	if status, err := endWithoutPair(api.Migration{VM: "web"}, false); err == nil || status.Phase != "" {
		t.Errorf("a real migration ends in phase %q with %v", status.Phase, err)
	}
}
