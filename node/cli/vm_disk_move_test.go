package cli

import (
	"testing"

	"vmctl/node/api"
)

func TestDiskMoveProgress(t *testing.T) {
	for want, m := range map[string]api.DiskMove{
		"":                                       {State: api.DiskMoved, TotalBytes: 1},
		"disk0 of web: starting the copy":        {State: api.DiskCopying},
		"disk0 of web: 25 %, 1.0 KiB of 4.0 KiB": {State: api.DiskCopying, Progress: 0.25, CopiedBytes: 1 << 10, TotalBytes: 4 << 10},
		"disk0 of web: 50 %, 2.0 KiB of 4.0 KiB, 9.0 s left": {State: api.DiskCopying, Progress: 0.5, CopiedBytes: 2 << 10, TotalBytes: 4 << 10, RemainingSeconds: 9},
	} {
		m.VM, m.Disk = "web", "disk0"
		if got := diskMoveProgress(m); got != want {
			t.Errorf("%q, want %q", got, want)
		}
	}
}
