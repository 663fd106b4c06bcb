package guest

import (
	"os"
	"path/filepath"
	"syscall"
	"testing"

	"vmctl/node/records"
)

// TestHungDriveDoesNotBlockTheRecord lets the metadata file hang. Whoever waits for the guest's record meanwhile
// keeps the records of all other guests from the other nodes.
func TestHungDriveDoesNotBlockTheRecord(t *testing.T) {
	t.Parallel()
	g := newTestGuest(t, "a")
	g.Layout.State = t.TempDir()
	path := filepath.Join(g.Layout.State, records.GuestMetadataFileName)
	if err := syscall.Mkfifo(path, 0o600); err != nil {
		t.Fatal(err)
	}
	writer, err := os.OpenFile(path, os.O_RDWR, 0) // a reader hangs until this is closed
	if err != nil {
		t.Fatal(err)
	}
	defer writer.Close()

	membership := ClusterMembership{Cluster: "shop"}
	if err := g.Metadata.refresh(membership); err == nil {
		t.Error("a file that hangs counts as written")
	}
	if err := g.UpdateRecord(func(r *records.Guest) { r.Spec.Name = "till" }); err != nil {
		t.Fatal(err)
	}

	if err := writer.Close(); err != nil {
		t.Fatal(err)
	}
	if err := g.Metadata.WriteMetadataFile(membership); err != nil {
		t.Fatal(err)
	}
	label, err := records.ReadGuestMetadataFile(g.Layout.State)
	if err != nil || label.Spec.Name != "till" {
		t.Errorf("the late write has won: the file names the guest %q (error: %v)", label.Spec.Name, err)
	}
}
