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
func TestMovesShareRoom(t *testing.T) {
	b := lastBench(t, &kind{prepare: changeable, flags: []string{"--protection", "none"}})
	const data, room = 48 << 20, 72 << 20
	guests := map[string]still{"one": b.still(b.A, "one", data), "two": b.still(b.A, "two", data)}
	b.must(b.B.FillDisk())
	ballast := filepath.Join(b.B.StateDir(), "ballast")
	info, err := os.Stat(ballast)
	b.must(err)
	b.must(os.Truncate(ballast, info.Size()-room))
	b.must(b.B.Slow(t.Context(), 60e6)) // the copy takes a few seconds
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
	stays := <-moved
	if stays.err == nil || !strings.Contains(stays.err.Error(), "promised its room") && !strings.Contains(stays.err.Error(), "free") {
		t.Errorf("%s: %v", stays.name, stays.err)
	}
	if _, err := b.B.CLI(t.Context(), "vm", "create", "third", "--memory", "64M", "--disk", "image="+guests["one"].image); err == nil || !strings.Contains(err.Error(), "exit status 6") {
		t.Errorf("another guest has got the room: %v", err)
	}
	goes := <-moved
	b.must(errors.Join(goes.err, b.B.Fast(t.Context())))
	if there, here := b.whole(guests[goes.name]), b.whole(guests[stays.name]); there != b.B || here != b.A {
		t.Errorf("%s is on %s, %s on %s", goes.name, there.Name, stays.name, here.Name)
	}
	b.must(b.B.Free())
	_, err = b.A.CLI(t.Context(), "migrate", stays.name) // the reservation has been released
	b.must(err)
}
