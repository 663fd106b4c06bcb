package guard

import (
	"slices"
	"testing"
)

func TestQEMUKeepsItsBounceBuffers(t *testing.T) {
	got := childEnv([]string{"PATH=/bin", "NOTIFY_SOCKET=/run/notify"})
	want := []string{"PATH=/bin", "MALLOC_MMAP_THRESHOLD_=33554432", "MALLOC_TRIM_THRESHOLD_=67108864"}
	if !slices.Equal(got, want) {
		t.Errorf("QEMU's environment is %q, want %q", got, want)
	}
}
