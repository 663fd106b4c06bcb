package guard

import (
	"fmt"
	"strconv"
	"testing"
)

// memoryKB returns a memory field of /proc/PID/status in kB.
func memoryKB(t testing.TB, pid int, field string) (kB int) {
	t.Helper()
	text := procStatus(t, "/proc/"+strconv.Itoa(pid)+"/status", field)[field]
	if _, err := fmt.Sscan(text, &kB); err != nil {
		t.Fatalf("%s of %d: %q: %v", field, pid, text, err)
	}
	return kB
}
