package api

import (
	"context"
	"testing"
	"time"
)

// fakeMigrator sends five progress updates and then succeeds.
type mover struct{ asked MigrationOptions }

func (m *mover) Migrate(ctx context.Context, name string, options MigrationOptions, tell func(Migration)) (Migration, error) {
	m.asked = options
	for range 5 {
		tell(Migration{VM: name, Phase: "pre-copy"})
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
func TestMigrateAtTheOwner(t *testing.T) {
	_, second, c, _ := pair(t)
	moves := &mover{}
	second.migrator = moves
	told := 0
	last, err := c.Migrate(t.Context(), "web", MigrationOptions{Protect: true}, func(Migration) error { told++; return nil })
	if err != nil || last.Phase != MigrationDone || told != 6 || !moves.asked.Protect {
		t.Errorf("%+v after %d words, with %+v: %v", last, told, moves.asked, err)
	}
}

func (f *fake) Migrate(ctx context.Context, name string, options MigrationOptions, tell func(Migration)) (Migration, error) {
	return f.migrator.Migrate(ctx, name, options, tell)
}
