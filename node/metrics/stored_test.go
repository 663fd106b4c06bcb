package metrics

import (
	"testing"

	"vmctl/store"
	"vmctl/store/releasetest"
)

func TestStoredLoadHistoryOfTheRelease(t *testing.T) {
	releasetest.Between(t, releasetest.V020, releasetest.V030, func(t *testing.T, release releasetest.Release) {
		db := release.Open(t, "a/history.db", store.Options{})
		minutes := releasetest.WholeLog(t, db, "minutes", minuteLog)

		point := minutes[len(minutes)-1].point()
		if len(point.Hosts) != 2 || len(point.Guests) == 0 || point.Guests[0].Memory == 0 {
			t.Errorf("the last minute has the load %+v", point)
		}
	})
}
