package storage

import (
	"strings"
	"testing"

	"vmctl/node/records"
)

func TestMigrationAsksToExportAcknowledgedWrites(t *testing.T) {
	problems := DivergedAtRisk("web", "b", []records.DivergedDisks{
		{Epoch: 1}, {Epoch: 2, Blocks: true, ReplicaComplete: true}, {Epoch: 3, Blocks: true, Inexact: true}, {Epoch: 4, Blocks: true},
	})
	if len(problems) != 1 || !strings.Contains(problems[0], "`vmctl vm diverged web --export 4 --to DIR`") {
		t.Errorf("%q", problems)
	}
}
