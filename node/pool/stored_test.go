package pool

import (
	"testing"

	"vmctl/node/records"
	"vmctl/store"
	"vmctl/store/releasetest"
)

func TestStoredPoolsOfTheRelease(t *testing.T) {
	releasetest.Since(t, releasetest.V030, checkStoredPools)
}

func checkStoredPools(t *testing.T, release releasetest.Release) {
	db := release.Open(t, "a/vmctl.db", store.Options{Schema: records.Schema, Features: records.Features})
	releasetest.WholeSettings(t, db, "pool", records.NewLocalSettings[definition](db, "pool").All)
}
