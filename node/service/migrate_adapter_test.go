package service

import (
	"context"
	"errors"
	"path/filepath"
	"reflect"
	"testing"
	"time"

	"vmctl/ha"
	"vmctl/ha/scheduler"
	"vmctl/migrate"
	"vmctl/node/api"
	"vmctl/node/events/eventstest"
	"vmctl/node/guest"
	"vmctl/node/lease/leasetest"
	"vmctl/node/records"
	"vmctl/node/state"
	"vmctl/node/state/statetest"
	"vmctl/vm"
)

type idlePlanner struct{}

func (idlePlanner) Submit(scheduler.Event) {}

// newMigrationJob returns a job for a stopped, unprotected guest, and a function that returns the
// guest's level in the lease core. The core has a store of its own, so host.DB can fail alone.
func newMigrationJob(t *testing.T) (job *migrationJob, host state.NodeDeps, leaseLevel func() string) {
	t.Helper()
	host = statetest.NewGuest(t, "a").Host
	db := eventstest.OpenDB(t, filepath.Join(t.TempDir(), "leases"))
	t.Cleanup(func() { _ = db.Close() })
	core := leasetest.StartDriver(t, db, "a", ha.ClusterConfig{Gen: 1, Nodes: [2]ha.NodeID{"a", "b"}, Mode: ha.ModeNone, By: "b"})
	record := records.Guest{Spec: vm.Spec{Name: "web", UUID: statetest.ID, Protection: vm.Protection{Level: vm.ProtectNone}}, NeedsNoReplica: true}
	g := guest.New(&guest.NodeDeps{Core: core, Planner: idlePlanner{}, State: host}, statetest.ID, record, records.LocalState{})
	g.Guest.SetOwner("a", 1)
	g.FinishLeftoverQEMUCheck()
	err := g.RequestFromLeaseCore(t.Context(), func(id uint64, guest ha.GuestID) ha.Event {
		return ha.AddGuest{ID: id, Record: ha.GuestRecord{Guest: guest, Level: ha.LevelNone}}
	})
	if err != nil {
		t.Fatal(err)
	}
	return &migrationJob{Migrator: &Migrator{Commands: &GuestCommands{Node: "a", Core: core}}, guest: g}, host, func() (level string) {
		if err := core.WithLeaseStateMachine(context.Background(), func(c *ha.LeaseCore) { level = string(c.Status().Guests[0].Level) }); err != nil {
			t.Fatal(err)
		}
		return level
	}
}

// migrationLevels holds the protection level that an unprotected guest has during each kind of
// migration.
var migrationLevels = map[migrate.Kind]string{
	migrate.KindPreCopy: vm.ProtectResume, migrate.KindPostCopy: vm.ProtectRestart, migrate.KindOffline: vm.ProtectNone,
}

func TestReserveRecordsTheMigration(t *testing.T) {
	for kind, level := range migrationLevels {
		for protect, finalLevel := range map[bool]string{false: vm.ProtectNone, true: vm.ProtectResume} {
			job, _, leaseLevel := newMigrationJob(t)
			job.options.Protect, job.diskBytes = protect, 42
			if err := job.Reserve(t.Context(), kind); err != nil {
				t.Fatalf("%s: %v", kind, err)
			}
			now := job.guest.State()
			if now.Record().Spec.Protection.Level != level || leaseLevel() != level || now.Record().NeedsNoReplica || now.MigratingOffline() != (kind == migrate.KindOffline) {
				t.Errorf("%s: the lease has level %s and the state is %+v", kind, leaseLevel(), now)
			}
			if move := now.Record().Migration; move.From != "a" || move.Protection.Level != finalLevel || move.ReservedBytes != 42 {
				t.Errorf("%s, protect %t: the migration record is %+v", kind, protect, move)
			}
		}
	}
}

func TestReserveChangesNothingIfTheStoreFails(t *testing.T) {
	for kind := range migrationLevels {
		job, host, leaseLevel := newMigrationJob(t)
		if err := host.DB.Close(); err != nil {
			t.Fatal(err)
		}
		if err := job.Reserve(t.Context(), kind); err == nil {
			t.Fatalf("%s: the reservation succeeded without a store", kind)
		}
		if now := job.guest.State(); leaseLevel() != vm.ProtectNone || now.Record().Migration != nil || now.MigratingOffline() {
			t.Errorf("%s: the lease has level %s, the migration record is %v, starts blocked: %t", kind, leaseLevel(), now.Record().Migration, now.MigratingOffline())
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
		Phase: migrate.Done, Completed: []migrate.PhaseDuration{{Phase: migrate.PreCopy, Took: time.Second}}, Warnings: []string{"w"}, Offline: true, Paused: true,
		Disks: migrate.DiskProgress{Fraction: 0.1, RemainingSeconds: 2}, MemoryFractionCopied: 0.3, SentBytes: 4, Rounds: 5, DirtyRate: 6, LinkRate: 7, Slowdown: 0.8,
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
