package lineage

import (
	"testing"

	"vmctl/node/records"
	"vmctl/store"
	"vmctl/store/releasetest"
)

func TestStoredLineageOfTheRelease(t *testing.T) {
	releasetest.Since(t, releasetest.V040, checkStoredLineage)
}

func checkStoredLineage(t *testing.T, release releasetest.Release) {
	db := release.Open(t, "a/vmctl.db", store.Options{Schema: records.Schema, Features: records.Features})
	releasetest.WholeTable(t, db, "lineage", ownTable)
	releasetest.WholeTable(t, db, "sightings", sightingTable)
}
