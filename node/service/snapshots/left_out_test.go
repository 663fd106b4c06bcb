package snapshots

import (
	"reflect"
	"slices"
	"strings"
	"testing"
	"time"

	"vmctl/node/operation"
	"vmctl/node/records"
	"vmctl/node/service/agenttest"
	"vmctl/node/service/snapshots/snapshotstest"
	"vmctl/snapshot"
	"vmctl/store"
	"vmctl/vm/specs"
)

func TestFilledSpecsSetEveryField(t *testing.T) {
	unset := snapshotstest.UnsetFields(snapshotstest.FilledSpecs()...)
	if len(unset) > 0 {
		t.Errorf("set %q in FilledSpecs, so that moves, backups and exports are tested with them", unset)
	}
}

func TestEveryFieldOfAGuestIsAccountedFor(t *testing.T) {
	keptOrReported := []string{"Spec", "Pending", "InstantRestore", "DuePools", "Operations", "DiskIDs"}
	setByTheCommand := []string{"Run", "Paused", "AfterShutdown", "HoldsAutostart"}
	ofTheCluster := []string{
		"RenewedGenerationID", // a recreated guest must get another
		"BootMTUs",            // its start sets them
		"BootedAt", "VerifiedAt", "IsFromEncrypted", "LacksSecrets", "AwaitsSecrets",
		"Epoch", "Version", "Removed", "Created", "Migration", "NeedsNoReplica", "Snapshots", "RolledBackAt", "Placement", "Takeovers", "Inherited", "AlteredSeats",
	}

	for field := range reflect.TypeFor[records.Guest]().Fields() {
		if !slices.Contains(slices.Concat(keptOrReported, setByTheCommand, ofTheCluster), field.Name) {
			t.Errorf("a recreated guest loses %s; if a user sets it, report it in settingsBesideSpec", field.Name)
		}
	}
}

func TestSettingsBesideTheSpecAreReported(t *testing.T) {
	agenttest.WithNode(t, func(t *testing.T, n *agenttest.Agent) {
		cloner := &Cloner{Base: n.Base, snapshots: New(NewStores(n.Base, n.DB, snapshot.NewLocalStore(t.TempDir())), n.Remover, "")}
		g := n.Guests.Get(n.MustCreate(agenttest.Spec("till", specs.ProtectNone)))
		n.Must(g.UpdateOwnedRecord(func(r *records.Guest) {
			r.Pending = &specs.Pending{Keys: []string{"cpus"}, NewDisks: []specs.Disk{{Name: "logs"}}}
			r.Operations = operation.List{{ID: "protect", Kind: operation.Protect, Protection: &r.Spec.Protection}}
		}))
		n.Must(records.NewUserSettings[records.DRGuest](n.DB, records.KindDRGuest, n.Peers).Set(g.ID, &records.DRGuest{RPO: time.Minute}))
		n.Must(n.DB.Update(func(tx *store.Tx) error {
			_, err := records.Backups.Put(tx, "plan/nas/"+g.ID, records.BackupCatalogEntry{Plan: &records.BackupPlan{VM: g.ID, Schedule: "daily"}})
			return err
		}))

		before := snapshot.Record{Spec: g.Spec(), LeftOut: cloner.snapshots.settingsBesideSpec(g)}
		if warnings := cloner.ReportLeftOut(g.ID, before, "the original"); len(warnings) > 0 {
			t.Errorf("a guest that has everything gets the warnings %q", warnings)
		}

		bare := n.MustCreate(agenttest.Spec("bare", specs.ProtectNone))
		said := strings.Join(cloner.ReportLeftOut(bare, before, "the original"), "\n")
		for _, want := range []string{"change of cpus", "change of disk logs", "change of protection", "backup schedule", "second site"} {
			if !strings.Contains(said, want) {
				t.Errorf("%q does not mention %q", said, want)
			}
		}
	})
}

func TestSnapshotAtTheReceivingSiteNamesTheReplication(t *testing.T) {
	agenttest.WithNode(t, func(t *testing.T, n *agenttest.Agent) {
		g := n.Guests.Get(n.MustCreate(agenttest.Spec("till", specs.ProtectNone)))
		n.Must(records.NewSharedSettings[string](n.DB, records.KindDRProgress, func() {}).Set(g.ID, new("any")))

		names := NewStores(n.Base, n.DB, snapshot.NewLocalStore(t.TempDir())).settingsBesideSpec(g)
		if !slices.Contains(names, leftOutReplication) {
			t.Errorf("the snapshot names %q", names)
		}
	})
}
