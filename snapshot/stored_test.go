package snapshot

import (
	"bytes"
	"os"
	"path/filepath"
	"slices"
	"testing"

	"vmctl/snapshot/repository"
	"vmctl/store/releasetest"
)

func TestStoredRepositoriesOfTheRelease(t *testing.T) {
	releasetest.Between(t, releasetest.V020, releasetest.V030, func(t *testing.T, release releasetest.Release) {
		snapshots := &repository.DirectoryBackend{Path: release.Path(t, "a/snapshots")}
		checkStoredRepository(t, release, snapshots, "", "bank", "till")

		backups := &repository.DirectoryBackend{Path: release.Path(t, "nas")}
		checkStoredRepository(t, release, backups, release.Shown(t, "backup-key"), "bank", "scrap", "till")

		export, err := repository.OpenArchive(release.Path(t, "shown/bank.vmctl"))
		if err != nil {
			t.Fatal(err)
		}
		defer export.Close()
		checkStoredRepository(t, release, export, "", "bank")
	})
}

// checkStoredRepository reads all of a repository, which must have snapshots of these guests. Only those of bank have memory.
func checkStoredRepository(t *testing.T, release releasetest.Release, backend repository.Backend, key string, guests ...string) {
	t.Helper()
	content, err := os.ReadFile(release.Path(t, "shown/disk.raw"))
	if err != nil {
		t.Fatal(err)
	}
	r, err := repository.Open(t.Context(), backend, repository.Options{Key: []byte(key), Exclusive: true})
	if err != nil {
		t.Fatal(err)
	}
	s := NewStore(r)
	list, err := s.List(t.Context())
	if err != nil {
		t.Fatal(err)
	}

	for _, snap := range list {
		name := snap.Spec.Name
		guests = slices.DeleteFunc(guests, func(guest string) bool { return guest == name })

		_, err := s.Verify(t.Context(), snap.Key)
		if err != nil || snap.Memory != (name == "bank") {
			t.Errorf("a snapshot of %s has memory: %t, %v", name, snap.Memory, err)
		}
		if !bytes.Equal(restoredDisk(t, s, snap), content) {
			t.Errorf("a snapshot of %s has another disk", name)
		}
	}
	if len(guests) > 0 {
		t.Errorf("the snapshots of %q are missing", guests)
	}
}

func restoredDisk(t *testing.T, s *Store, snap Snapshot) []byte {
	t.Helper()
	file, err := os.Create(filepath.Join(t.TempDir(), "disk"))
	if err != nil {
		t.Fatal(err)
	}
	defer file.Close()

	err = s.RestoreDisk(t.Context(), snap.Key, "disk0", file, func(int) {})
	if err != nil {
		t.Fatal(err)
	}
	content, err := os.ReadFile(file.Name())
	if err != nil {
		t.Fatal(err)
	}
	return content
}
