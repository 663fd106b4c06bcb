package monitor

import (
	"strings"
	"testing"

	"vmctl/vm/disk"
)

func TestIsSpaceLow(t *testing.T) {
	const gib = 1 << 30
	for _, c := range []struct {
		free, total int64
		was, low    bool
	}{
		{6 * gib, 100 * gib, false, false},
		{4 * gib, 100 * gib, false, true},
		{5*gib + gib/2, 100 * gib, true, true}, // space that was low still counts as low slightly above the threshold
		{5*gib + gib/2, 100 * gib, false, false},
		{6*gib + 1, 100 * gib, true, false},
		{11 * gib, 4000 * gib, false, false},
		{9 * gib, 4000 * gib, false, true},
		{0, 10, false, false}, // the threshold rounds down to zero
	} {
		if low := isSpaceLow(c.free, c.total, c.was); low != c.low {
			t.Errorf("%d of %d bytes free, previously low %t: got low %t", c.free, c.total, c.was, low)
		}
	}
}

func TestSharedBlocksCountAsTaken(t *testing.T) {
	const gib = 1 << 30
	space := disk.DirSpace{Dir: "/pool", Free: 50 * gib, Total: 100 * gib}
	if text := spaceShortage(space, 40*gib, false); text != "" {
		t.Errorf("with 10 GiB to spare: %q", text)
	}
	if text := spaceShortage(space, 46*gib, false); !strings.Contains(text, "50GiB of 100GiB are free at /pool, but disks need 46GiB") {
		t.Errorf("with 4 GiB to spare: %q", text)
	}
}
