package records

import (
	"encoding/hex"
	"path/filepath"
	"slices"
	"testing"

	"vmctl/node/operation"
	"vmctl/node/replication/replica"
	"vmctl/store"
	"vmctl/store/releasetest"
	"vmctl/vm/specs"
)

func TestStoredRecordsOfTheRelease(t *testing.T) { releasetest.ForEach(t, checkStoredRecords) }

func checkStoredRecords(t *testing.T, release releasetest.Release) {
	for _, host := range release.Nodes() {
		if host == "y" { // it has no guest
			continue
		}
		db := release.Open(t, host+"/vmctl.db", store.Options{Schema: Schema, Features: Features})
		releasetest.WholeTable(t, db, "guests", Guests)
		releasetest.WholeTable(t, db, "leases", Leases)
		if host != "hq" { // where no guest has run
			releasetest.WholeTable(t, db, "places", LocalStates)
		}
		if release.IsSince(releasetest.V040) {
			releasetest.WholeTable(t, db, "pair-settings", SharedSettings)
		}
	}

	db := release.Open(t, "a/vmctl.db", store.Options{Schema: Schema, Features: Features})
	releasetest.WholeTable(t, db, "shared", ClusterConfig)
	if release.IsSince(releasetest.V020) {
		releasetest.WholeTable(t, db, "pair-settings", SharedSettings)
		releasetest.WholeTable(t, db, "backups", Backups)
		releasetest.WholeTable(t, db, "snapshots", SnapshotCopies)
	}
	if release.IsSince(releasetest.V030) {
		releasetest.WholeTable(t, db, "own-settings", localSettings)
	}
	if release.IsSince(releasetest.V040) {
		releasetest.WholeTable(t, db, "setting-writer", writerIDs)
	}
}

func TestStoredGrownClusterOfTheRelease(t *testing.T) {
	db := releasetest.V030.Open(t, "z/vmctl.db", store.Options{Schema: Schema, Features: Features})
	releasetest.WholeTable(t, db, "pairs", PairConfigs)
	releasetest.WholeTable(t, db, "floors", SeatFloors)
}

// TestStoredCheckpointsOfTheRelease opens the replica of bank after its host has lost power.
func TestStoredCheckpointsOfTheRelease(t *testing.T) {
	releasetest.Between(t, releasetest.V010, releasetest.V030, func(t *testing.T, release releasetest.Release) {
		id := release.Shown(t, "uuid-bank")
		config := replica.Config{Dir: filepath.Join(release.GuestDir(t, "b", "bank"), "replica"), RAMDir: t.TempDir(), Name: id, BootID: "next"}
		r, err := replica.Open(t.Context(), config)
		if err != nil {
			t.Fatal(err)
		}
		defer r.Close()

		status, err := r.Status(t.Context())
		if err != nil || status.Sequence == 0 || status.RunState != "running" || status.InvalidReason != "" {
			t.Errorf("the replica has the status %+v: %v", status, err)
		}
	})
}

func TestStoredMetadataFilesOfTheRelease(t *testing.T) {
	releasetest.Between(t, releasetest.V020, releasetest.V030, func(t *testing.T, release releasetest.Release) {
		db := release.Open(t, "b/vmctl.db", store.Options{Schema: Schema, Features: Features})
		file, err := ReadGuestMetadataFile(release.GuestDir(t, "b", "bank"))
		record := releasetest.WholeTable(t, db, "guests", Guests)[file.UUID]
		if err != nil || !file.IsReplicaOfPeersGuest() || HardwareDiffers(file.Spec, record.Spec) {
			t.Errorf("the file of bank has %+v: %v", file, err)
		}
	})
}

func TestStoredOperationsOfTheRelease(t *testing.T) {
	releasetest.Since(t, releasetest.V040, checkStoredOperations)
}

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
