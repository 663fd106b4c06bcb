package guest

import (
	"errors"
	"os"
	"path/filepath"
	"testing"

	"vmctl/node/records"
	"vmctl/store/durable"
	"vmctl/vm/disk"
)

func TestStartingAgentRemovesTemporaryFiles(t *testing.T) {
	t.Parallel()
	g := newTestGuest(t, "a")
	isTemporary := map[string]bool{"ledger": false, "ledger.tmp": true, "sequence.new": true, "replica/checkpoint.new": true, "disks/data.new": false}
	for name := range isTemporary {
		path := filepath.Join(g.Layout.State, name)
		if err := errors.Join(os.MkdirAll(filepath.Dir(path), 0o700), os.WriteFile(path, nil, 0o600)); err != nil {
			t.Fatal(err)
		}
	}
	if err := errors.Join(g.UpdateRecord(func(*records.Guest) {}), NewManager(g.host.NodeDeps).Load()); err != nil {
		t.Fatal(err)
	}
	for name, want := range isTemporary {
		if got := disk.IsMissing(filepath.Join(g.Layout.State, name)); got != want {
			t.Errorf("%s was removed: %t, want %t", name, got, want)
		}
	}
}

func TestStartingAgentSparesTheGuardsTemporaryFile(t *testing.T) {
	t.Parallel()
	g := newTestGuest(t, "a")
	written := []string{g.Layout.GuardConfigPath(), g.Layout.ExitRecordPath() + durable.TemporarySuffix, g.Layout.ExitRecordPath() + ".new"}
	for _, path := range written {
		if err := errors.Join(os.MkdirAll(filepath.Dir(path), 0o700), os.WriteFile(path, nil, 0o600)); err != nil {
			t.Fatal(err)
		}
	}

	removeTemporaryFiles(g.Guest.Guest)
	for _, path := range written {
		if disk.IsMissing(path) {
			t.Errorf("%s was removed", path)
		}
	}
}
