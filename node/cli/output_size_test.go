package cli

import (
	"testing"

	"vmctl/vm/parse"
)

func TestRoundSizesArePrintedAsFlagsReadThem(t *testing.T) {
	for size, want := range map[int64]string{0: "0 B", 512: "512 B", 1 << 10: "1.0 KiB", 64 << 20: "64 MiB", 1536 << 20: "1.5 GiB", 2 << 40: "2.0 TiB"} {
		printed := formatBytes(size)
		read, err := parse.ByteSize(printed)
		if printed != want || err != nil || int64(read) != size {
			t.Errorf("%d is printed as %q, and read as %d: %v", size, printed, read, err)
		}
	}

	if got := formatBytes(-1); got != "0 B" {
		t.Errorf("a negative size is printed as %q", got)
	}
}
