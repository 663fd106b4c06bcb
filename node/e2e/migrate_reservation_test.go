//go:build long

package e2e

import (
	"errors"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"vmctl/node/api"
)

// TestMigrationsReserveSpace migrates two guests at once to a host with disk space for one. One
// guest must migrate and the other must stay untouched. The reserved space must not go to a new
// guest while the migration runs.
func TestMigrationsReserveSpace(t *testing.T) {
	b := disposableTestbed(t, &labKind{prepare: prepareFaults, flags: []string{"--protection", "none"}})
	const data, freeSpace = 48 << 20, 72 << 20
	guests := map[string]stoppedGuest{"one": b.createStopped(b.A, "one", data), "two": b.createStopped(b.A, "two", data)}
	b.must(b.B.FillStateDir())
	ballast := filepath.Join(b.B.StateDir(), "ballast")
	info, err := os.Stat(ballast)
	b.must(err)
	b.must(os.Truncate(ballast, info.Size()-freeSpace))
	b.must(b.B.LimitBandwidth(t.Context(), 60e6)) // the copy takes a few seconds
	type outcome struct {
		name string
		err  error
	}
	moved := make(chan outcome, len(guests))
	for name := range guests {
		go func() {
			_, err := b.A.API().Migrate(t.Context(), name, api.MigrationOptions{}, func(api.Migration) error { return nil })
			moved <- outcome{name, err}
		}()
	}
	refused := <-moved
	if refused.err == nil || !strings.Contains(refused.err.Error(), "reserved its free space") && !strings.Contains(refused.err.Error(), "free") {
		t.Errorf("%s: %v", refused.name, refused.err)
	}
	if _, err := b.B.RunVmctl(t.Context(), "vm", "create", "third", "--memory", "64M", "--disk", "image="+guests["one"].image); err == nil || !strings.Contains(err.Error(), "exit status 6") {
		t.Errorf("creating a guest in the reserved space: got %v, want a refusal", err)
	}
	migrated := <-moved
	b.must(errors.Join(migrated.err, b.B.RemoveBandwidthLimit(t.Context())))
	if there, here := b.waitForSoleOwner(guests[migrated.name]), b.waitForSoleOwner(guests[refused.name]); there != b.B || here != b.A {
		t.Errorf("%s is on %s, %s on %s", migrated.name, there.Name, refused.name, here.Name)
	}
	b.must(b.B.RemoveFillerFiles())
	_, err = b.A.RunVmctl(t.Context(), "migrate", refused.name) // the reservation has been released
	b.must(err)
}
