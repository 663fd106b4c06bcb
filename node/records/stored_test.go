package records

import (
	"encoding/hex"
	"slices"
	"testing"

	"vmctl/node/operation"
	"vmctl/store"
	"vmctl/store/releasetest"
	"vmctl/vm/specs"
)

func TestStoredRecordsOfTheRelease(t *testing.T) { releasetest.ForEach(t, checkStoredRecords) }

func checkStoredRecords(t *testing.T, release releasetest.Release) {
	for _, host := range []string{"a", "b", "hq"} {
		db := release.Open(t, host+"/vmctl.db", store.Options{Schema: Schema, Features: Features})
		releasetest.WholeTable(t, db, "guests", Guests)
		releasetest.WholeTable(t, db, "leases", Leases)
		releasetest.WholeTable(t, db, "pair-settings", SharedSettings)
	}

	db := release.Open(t, "a/vmctl.db", store.Options{Schema: Schema, Features: Features})
	releasetest.WholeTable(t, db, "shared", ClusterConfig)
	releasetest.WholeTable(t, db, "backups", Backups)
	releasetest.WholeTable(t, db, "places", LocalStates)
	releasetest.WholeTable(t, db, "snapshots", SnapshotCopies)
	releasetest.WholeTable(t, db, "own-settings", localSettings)
	releasetest.WholeTable(t, db, "setting-writer", writerIDs)
}

func TestStoredOperationsOfTheRelease(t *testing.T) { releasetest.ForEach(t, checkStoredOperations) }

func checkStoredOperations(t *testing.T, release releasetest.Release) {
	db := release.Open(t, "a/vmctl.db", store.Options{Schema: Schema, Features: Features})
	var unfinished operation.List
	for _, record := range releasetest.WholeTable(t, db, "operations", HostOperations) {
		unfinished = append(unfinished, record)
	}
	for _, guest := range releasetest.WholeTable(t, db, "guests", Guests) {
		unfinished = append(unfinished, guest.StoredOperations()...)
	}

	for _, kind := range []operation.Kind{operation.Upgrade, operation.Migrate} {
		record, found := unfinished.Find(operation.OfKind(kind))
		if !found || record.Node != "a" || record.User != "root" {
			t.Errorf("no %s of root on node a is among %+v", kind, unfinished)
		}
	}
}

// storedGuest returns a guest of release 0.5.0, as a host has stored it.
func storedGuest(t *testing.T, host, name string) Guest {
	t.Helper()
	db := releasetest.V050.Open(t, host+"/vmctl.db", store.Options{Schema: Schema, Features: Features})
	for _, guest := range releasetest.WholeTable(t, db, "guests", Guests) {
		if guest.Spec.Name == name {
			return guest
		}
	}
	t.Fatalf("node %s has no guest %s", host, name)
	return Guest{}
}

func TestStoredDurableGuestOfTheRelease(t *testing.T) {
	for _, host := range []string{"a", "b"} {
		spec := storedGuest(t, host, "bank").Spec
		if spec.Protection.Level != specs.ProtectResume || !spec.Protection.HoldsOutputAfterFlush() || !spec.Locked {
			t.Errorf("on node %s, bank has the protection %+v and the lock %t", host, spec.Protection, spec.Locked)
		}

		// The release has put this hash into the guest's checkpoints.
		const released = "e5e5ea5ff96c9feac2ebbbe2c4cd8ddf25b4165b8f9a0233fdac9ed8c695f8ac"
		hash := hex.EncodeToString(HardwareHash(spec))
		if hash != released {
			t.Errorf("on node %s, the hardware of bank has the hash %s", host, hash)
		}
	}
}

func TestStoredDamageOfTheRelease(t *testing.T) {
	restore := storedGuest(t, "a", "scrap").InstantRestore
	if restore == nil || restore.Complete || len(restore.Lost) == 0 || restore.Lost[0].Disk != "disk0" || restore.Lost[0].Length == 0 {
		t.Fatalf("the restore of scrap is %+v", restore)
	}

	db := releasetest.V050.Open(t, "a/vmctl.db", store.Options{Schema: Schema, Features: Features})
	damage := releasetest.WholeTable(t, db, "backups", Backups)[DamagedBackupsKey("usb")].Damage
	if damage == nil || !slices.Equal(damage.IDs, []string{restore.Backup}) {
		t.Errorf("the damaged backups are %+v, and scrap is restored from %s", damage, restore.Backup)
	}
}
