package vote

import (
	"testing"

	"vmctl/store"
	"vmctl/store/releasetest"
)

func TestStoredVotesOfTheRelease(t *testing.T) { releasetest.ForEach(t, checkStoredVotes) }

func checkStoredVotes(t *testing.T, release releasetest.Release) {
	db := release.Open(t, "witness/witness.db", store.Options{})
	releasetest.WholeTable(t, db, "leases", leaseRows)
}
