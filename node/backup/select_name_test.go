package backup

import (
	"testing"

	"vmctl/node/api"
	"vmctl/snapshot"
)

// TestFormerGuestWithSameName checks that the backup of a deleted guest whose name was reused is
// found only by ID.
func TestFormerGuestWithSameName(t *testing.T) {
	b := newFixture(t)
	b.addDirectoryTarget("nas")
	b.addGuest("web")
	present := b.backup("nas", b.snapshot("web", "present", randomBytes(1, 4096)))
	former := b.backup("nas", b.snapshot("web", "former", randomBytes(2, 4096), func(r *snapshot.Record) { r.VM = "former-uuid" }))
	for id, want := range map[string]string{"": present.ID, present.ID: present.ID, former.ID: former.ID} {
		if found, err := b.selectBackup(t.Context(), "web", api.BackupRestoreOptions{ID: id}); err != nil || found.ID != want {
			t.Errorf("with ID %q: %s, %v", id, found.ID, err)
		}
	}
	if _, err := b.RestoreBackup(t.Context(), "web", api.BackupRestoreOptions{ID: former.ID}, ignoreWork); errorCode(err) != api.Conflict {
		t.Errorf("restore over the existing guest: %v", err)
	}
}
