package api

import (
	"context"
	"testing"
	"time"
)

// fakeMigrator sends five progress updates and then succeeds.
type fakeMigrator struct{ options MigrationOptions }

func (m *fakeMigrator) Migrate(ctx context.Context, name string, options MigrationOptions, onProgress func(Migration)) (Migration, error) {
	m.options = options
	for range 5 {
		onProgress(Migration{VM: name, Phase: "pre-copy"})
		select {
		case <-ctx.Done():
			return Migration{}, context.Cause(ctx)
		case <-time.After(20 * time.Millisecond):
		}
	}
	return Migration{VM: name, Phase: MigrationDone}, nil
}

// TestMigrateIsForwardedToOwner checks that a forwarded request runs to completion after its
// response has started streaming.
func TestMigrateIsForwardedToOwner(t *testing.T) {
	_, second, c, _ := startPair(t)
	migrator := &fakeMigrator{}
	second.migrator = migrator
	updates := 0
	last, err := c.Migrate(t.Context(), "web", MigrationOptions{Protect: true}, func(Migration) error { updates++; return nil })
	if err != nil || last.Phase != MigrationDone || updates != 6 || !migrator.options.Protect {
		t.Errorf("%+v after %d progress updates, with %+v: %v", last, updates, migrator.options, err)
	}
}

func (f *fakeBackend) Migrate(ctx context.Context, name string, options MigrationOptions, onProgress func(Migration)) (Migration, error) {
	return f.migrator.Migrate(ctx, name, options, onProgress)
}
