package status

import (
	"testing"
	"time"

	"vmctl/node/records"
)

func TestUptimeNeedsACredibleBoot(t *testing.T) {
	const noProcess = -1
	now := time.Now()
	created := now.Add(-24 * time.Hour)

	for bootedAt, wantHours := range map[time.Time]int{now.Add(-time.Hour): 1, {}: 0, now.Add(time.Hour): 0, created.Add(-time.Hour): 0} {
		got := uptimeSeconds(records.Guest{Created: created, BootedAt: bootedAt}, noProcess)
		if int(got/3600) != wantHours {
			t.Errorf("a boot at %v gives %v s", bootedAt, got)
		}
	}
}
