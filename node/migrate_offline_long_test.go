//go:build long

package node_test

import (
	"bytes"
	"context"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"vmctl/node/api"
	"vmctl/vm/disk"
)

func (a *agent) migrate(ctx context.Context, name string, options api.MigrationOptions) (api.Migration, error) {
	return a.Migrate(ctx, name, options, func(api.Migration) error { return nil })
}

func (a *agent) diskDir(uuid string) string {
	return filepath.Join(a.config.StateDir, "guests", uuid, "disks")
}

// wantDisks checks that the node owns the stopped guest and that its disks match image and are
// still sparse.
func (a *agent) wantDisks(t *testing.T, v api.VM, image string) {
	t.Helper()
	eventually(t, v.Name+" to be "+a.config.Name+"'s", func() bool {
		now, err := a.VM(t.Context(), v.Name)
		return err == nil && now.Owner == a.config.Name && now.State == "stopped" && !now.Run
	})
	want, err := os.ReadFile(image)
	if err != nil {
		t.Fatal(err)
	}
	for _, name := range []string{"q", "r"} {
		path := filepath.Join(a.diskDir(v.UUID), name+".raw")
		if _, err := os.Stat(path); err != nil {
			path = filepath.Join(a.diskDir(v.UUID), name+".qcow2")
		}
		info, err := (disk.QEMUImg{}).Info(t.Context(), path)
		if err != nil {
			t.Fatal(err)
		}
		if info.ActualSize > 4<<20 {
			t.Errorf("%s uses %d bytes on %s for 2 MiB of data", path, info.ActualSize, a.config.Name)
		}
		if got := diskContent(t, path, info.Format); !bytes.Equal(got, want) {
			t.Errorf("%s on %s differs from the original", path, a.config.Name)
		}
	}
}

// diskContent returns the guest-visible content of a disk image.
func diskContent(t *testing.T, path, format string) []byte {
	t.Helper()
	raw := filepath.Join(t.TempDir(), "raw")
	if err := (disk.QEMUImg{}).Create(t.Context(), disk.CreateOptions{Path: raw, Format: "raw", Image: path, ImageFormat: format}); err != nil {
		t.Fatal(err)
	}
	data, err := os.ReadFile(raw)
	if err != nil {
		t.Fatal(err)
	}
	return data
}

// wantNoDisks checks that the node has no disks or replicas of the guest.
func (a *agent) wantNoDisks(t *testing.T, v api.VM) {
	t.Helper()
	eventually(t, "nothing of "+v.Name+" to be left on "+a.config.Name, func() bool {
		for _, pattern := range []string{"disks", "replica/*", "kept-*"} {
			if left, _ := filepath.Glob(filepath.Join(a.config.StateDir, "guests", v.UUID, pattern)); len(left) > 0 {
				return false
			}
		}
		left, _ := filepath.Glob(filepath.Join(a.config.RuntimeDir, "t-*"))
		return len(left) == 0
	})
}

// TestOfflineMigration migrates a stopped guest back and forth. The guest is never started, its
// disks are unchanged, and the source keeps them only if the guest is protected.
func TestOfflineMigration(t *testing.T) {
	t.Parallel()
	a, b := startPair(t)
	ctx, image := t.Context(), newSparseImage(t, 64<<20)
	v := a.createStoppedGuest(t, "web", image, "")
	if m, err := a.migrate(ctx, "web", api.MigrationOptions{DryRun: true}); err != nil || m.Phase != api.MigrationChecked {
		t.Fatalf("dry run: %+v, %v", m, err)
	}
	for _, way := range [][]*agent{{a, b}, {b, a}} {
		from, to := way[0], way[1]
		m, err := b.migrate(ctx, "web", api.MigrationOptions{}) // either node accepts the request
		if err != nil || !m.Stopped || m.To != to.config.Name {
			t.Fatalf("%+v, %v", m, err)
		}
		to.wantDisks(t, v, image)
		from.wantNoDisks(t, v)
		now, err := to.VM(ctx, "web")
		if err != nil || now.Home != to.config.Name || now.Protection.Level != "none" {
			t.Errorf("%+v, %v", now, err)
		}
	}
	if _, err := a.migrate(ctx, "web", api.MigrationOptions{Protect: true}); err != nil {
		t.Fatal(err)
	}
	b.wantDisks(t, v, image)
	eventually(t, "it to be protected", func() bool { now, err := b.VM(ctx, "web"); return err == nil && now.Protection.Level == "resume" })
	a.wantDisksRetained(t, v)
	began := time.Now()
	// The replica is outdated, but node a's disks need only be compared, not sent in full.
	if _, err := a.migrate(ctx, "web", api.MigrationOptions{}); err != nil {
		t.Fatal(err)
	}
	t.Logf("migrated back in %v", time.Since(began))
	a.wantDisks(t, v, image)
	b.wantDisksRetained(t, v)
	if kinds := strings.Join(a.eventKinds(t), " "); strings.Contains(kinds, "guest-started") || strings.Contains(kinds, "disks-kept") {
		t.Error(kinds)
	}
}

// wantDisksRetained checks that the node still has the disks of a guest that migrated away.
func (a *agent) wantDisksRetained(t *testing.T, v api.VM) {
	t.Helper()
	if left, err := os.ReadDir(a.diskDir(v.UUID)); err != nil || len(left) < 2 {
		t.Errorf("%s retained only %v of a protected guest, %v", a.config.Name, left, err)
	}
}

// TestOfflineMigrationInProgress checks that a guest cannot be started or changed while its disks
// are copied, and that the error says why. A canceled migration leaves nothing behind.
func TestOfflineMigrationInProgress(t *testing.T) {
	t.Parallel()
	a, b := startPair(t)
	ctx, image := t.Context(), newSparseImage(t, 64<<20)
	v := a.createStoppedGuest(t, "web", image, ", protection: {level: restart, resync_rate: 4M}")
	moving, cancel := context.WithCancel(ctx)
	defer cancel()
	copied, moved := make(chan struct{}), make(chan error, 1)
	go func() {
		_, err := a.Migrate(moving, "web", api.MigrationOptions{}, func(m api.Migration) error {
			if m.Phase == "pre-copy" && m.Progress > 0 && m.Progress < 1 {
				select {
				case <-copied:
				default:
					close(copied)
				}
			}
			return nil
		})
		moved <- err
	}()
	select {
	case <-copied:
	case err := <-moved:
		t.Fatalf("the migration ended before any copy progress: %v", err)
	}
	wantError(t, "start", errOf(a.Act(ctx, "web", api.Start, 0)), api.Conflict, "it is being migrated to node b")
	wantError(t, "resize", errOf(a.ResizeDisk(ctx, "web", "r", "+1M")), api.Conflict, "being migrated")
	wantError(t, "remove", a.Remove(ctx, "web", false), api.Conflict, "being migrated")
	wantError(t, "change", errOf(a.Change(ctx, "web", []byte("{cpus: 2}"))), api.Conflict, "being migrated")
	wantError(t, "a second move", errOf(a.migrate(ctx, "web", api.MigrationOptions{})), api.Conflict, "already being migrated")
	cancel()
	if err := <-moved; err == nil {
		t.Error("the migration succeeded although it was cancelled")
	}
	eventually(t, "it to have all it had", func() bool {
		return errOf(a.Change(ctx, "web", []byte("{protection: {level: none, resync_rate: 0}}"))) == nil
	})
	a.wantDisks(t, v, image)
	_, err := a.migrate(ctx, "web", api.MigrationOptions{TimeoutSeconds: 0.05})
	wantError(t, "a move without time", err, api.Failed, "it stays on node a")
	if kinds := a.guestEventKinds(t, "web"); count(kinds, "migration-failed") != 2 {
		t.Errorf("want two migration-failed events (one cancelled, one timed out), got %v", kinds)
	}
	a.wantDisks(t, v, image)
	b.wantNoDisks(t, v)
	if _, err := a.migrate(ctx, "web", api.MigrationOptions{}); err != nil {
		t.Fatal(err)
	}
	b.wantDisks(t, v, image)
	a.wantNoDisks(t, v)
}

// TestCrossingMigrations checks that two nodes can migrate guests to each other at the same time.
func TestCrossingMigrations(t *testing.T) {
	t.Parallel()
	a, b := startPair(t)
	ctx, image := t.Context(), newSparseImage(t, 64<<20)
	one, two := a.createStoppedGuest(t, "one", image, ""), b.createStoppedGuest(t, "two", image, "")
	eventually(t, "both to be known", func() bool { return errOf(a.VM(ctx, "two")) == nil && errOf(b.VM(ctx, "one")) == nil })
	moved := make(chan error, 2)
	go func() { moved <- errOf(a.migrate(ctx, "one", api.MigrationOptions{})) }()
	go func() { moved <- errOf(b.migrate(ctx, "two", api.MigrationOptions{})) }()
	for range 2 {
		if err := <-moved; err != nil {
			t.Error(err)
		}
	}
	b.wantDisks(t, one, image)
	a.wantDisks(t, two, image)
	a.wantNoDisks(t, one)
	b.wantNoDisks(t, two)
}
