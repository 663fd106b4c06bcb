package replication

import (
	"slices"
	"testing"
	"testing/synctest"
	"time"

	"vmctl/node/records"
)

// TestAgeOfDivergedDisksIgnoresWallClock checks that disks that were set aside with the clock at the epoch are
// retained for the whole time, which is counted across restarts of the agent.
func TestAgeOfDivergedDisksIgnoresWallClock(t *testing.T) {
	path := t.TempDir() + "/" + divergedAgesFile
	synctest.Test(t, func(t *testing.T) {
		policy, list := DivergedDiskRetentionPolicy{MinAge: 150 * time.Minute}, []records.DivergedDisks{{Epoch: 3, Since: time.Unix(0, 0)}}
		var expired []int
		for range 3 {
			var ages retentionAges // a new agent
			for _, wait := range []time.Duration{0, time.Hour} {
				<-time.After(wait)
				if err := ages.advance(path, list); err != nil {
					t.Fatal(err)
				}
			}
			expired = append(expired, len(policy.removable(list, nil, ages.byEpoch)))
		}
		if !slices.Equal(expired, []int{0, 0, 1}) {
			t.Errorf("expired sets after one, two and three hours: %v", expired)
		}
	})
}
