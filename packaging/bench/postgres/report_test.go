package postgres

import (
	"strings"
	"testing"
)

func TestReport(t *testing.T) {
	page := report([]sample{
		{Level: "resume", Away: 3, Ended: 3, Hang: 1.5, Commit: 0.5, Commits: 10, Lost: 4, Since: 0.7},
		{Level: "resume", Away: 2, Ended: 4, Hang: 0.5, Locked: 1, Commits: 10, Lost: 1, Since: 0.2},
		{Level: "restart", Away: 20, Commits: 30},
		{Level: "ft", Partition: true, Away: 0.25, Commits: 7, Frames: 3},
		{Version: today, Level: "none", Clients: 4, TPS: 100},
		{Version: today, Level: "restart", Clients: 4, TPS: 70},
	})
	for _, row := range []string{
		"| resume | 2 power cuts | 2.50 | 7 | 1.5 | 0.5 | 1 | 5 of 20 | 2 | 0.2 to 0.7 |",
		"| restart | 1 power cuts | 20.00 | 0 | 0.0 | 0.0 | 0 | 0 of 30 | 0 | - |",
		"| ft | 1 partitions | 0.25 | 0 | 0.0 | 0.0 | 0 | 0 of 7 | 0 | - |",
		"had resumed: 3.",
		"| today | restart | loopback | 70.0 (0.70) |",
	} {
		if !strings.Contains(page, row+"\n") {
			t.Errorf("no row %q in\n%s", row, page)
		}
	}
}
