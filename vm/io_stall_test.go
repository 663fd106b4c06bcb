package vm

import (
	"encoding/json"
	"fmt"
	"testing"

	"golang.org/x/sys/unix"
)

func TestBlockedFileIO(t *testing.T) {
	sample := func(call int, state string, wakeUps, writes int) (string, bool) {
		identity, fd, ok := blockedFileIO(func(name string) string {
			return map[string]string{
				"syscall": fmt.Sprintf("%d 0x1a 0x1277 0x1000 0x0 0x0 0x0 0x7ffd 0x7f12\n", call),
				"status":  fmt.Sprintf("Name:\tworker\nState:\t%s\nvoluntary_ctxt_switches:\t%d\n", state, wakeUps),
				"io":      fmt.Sprintf("rchar: 1\nsyscr: 7\nsyscw: %d\n", writes),
			}[name]
		})
		return identity, ok && fd == 26
	}
	for name, c := range map[string]struct {
		call            int
		state           string
		wakeUps, writes int // the counters of the second sample; the first has 1 and 1
		stalled         bool
	}{
		"a hung flush":                       {unix.SYS_FDATASYNC, "D (disk sleep)", 1, 1, true},
		"a hung discard on a device":         {unix.SYS_IOCTL, "D (disk sleep)", 1, 1, true},
		"a slow flush":                       {unix.SYS_FDATASYNC, "D (disk sleep)", 2, 1, false},
		"a write throttled by a dead disk":   {unix.SYS_PWRITE64, "D (disk sleep)", 9, 1, true},
		"repeated writes to the same sector": {unix.SYS_PWRITE64, "D (disk sleep)", 9, 2, false},
		"a read from a dead FUSE server":     {unix.SYS_PREADV, "S (sleeping)", 1, 1, true},
		"a frozen guest":                     {unix.SYS_PWRITE64, "T (stopped)", 1, 1, false},
		"an idle thread":                     {unix.SYS_FUTEX, "S (sleeping)", 1, 1, false},
	} {
		first, _ := sample(c.call, c.state, 1, 1)
		if second, blocked := sample(c.call, c.state, c.wakeUps, c.writes); (blocked && first == second) != c.stalled {
			t.Errorf("%s: blocked %t, %q and then %q", name, blocked, first, second)
		}
	}
}

func TestParseDiskError(t *testing.T) {
	for event, want := range map[string]bool{
		`{"device":"","operation":"write","nospace":false,"reason":"Input/output error"}`:       true,
		`{"device":"","operation":"write","nospace":false,"reason":"Read-only file system"}`:    true,
		`{"device":"","operation":"write","nospace":true,"reason":"No space left on device"}`:   false,
		`{"device":"","operation":"write","nospace":false,"reason":"Disk quota exceeded"}`:      false,
		`{"device":"medium0","operation":"read","nospace":false,"reason":"Input/output error"}`: false,
	} {
		if _, failed := parseDiskError(json.RawMessage(event)); failed != want {
			t.Errorf("%s: a failed disk: %t", event, failed)
		}
	}
}
