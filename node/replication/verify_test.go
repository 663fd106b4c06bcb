package replication

import (
	"testing"

	"vmctl/node/replication/mirror"
)

func TestRangesText(t *testing.T) {
	ranges := make([]mirror.DiskRange, 18)
	for i := range ranges {
		ranges[i] = mirror.DiskRange{Disk: "d", Offset: int64(i), Length: 1}
	}
	want := "d 0+1, d 1+1, d 2+1, d 3+1, d 4+1, d 5+1, d 6+1, d 7+1, d 8+1, d 9+1, d 10+1, d 11+1, d 12+1, d 13+1, d 14+1, d 15+1, and 2 more"
	if got := rangesText(ranges); got != want {
		t.Errorf("%s", got)
	}
}
