package node_test

import (
	"errors"
	"os"
	"path/filepath"
	"testing"
	"time"
)

// TestMaintenanceWaitsForPostCopy checks that a drain does not finish while a guest on the peer
// still needs pages from this node, even after the link has been down for 30 s.
func TestMaintenanceWaitsForPostCopy(t *testing.T) {
	t.Parallel()
	a, b := startPair(t)
	v := b.createGuest(t, "{name: web, memory: 64M}")
	eventually(t, "it to be known", func() bool { return errOf(a.VM(t.Context(), "web")) == nil })
	memory := filepath.Join(a.config.RAMDir, v.UUID+".given-0123456789abcdef")
	if err := errors.Join(os.WriteFile(memory, nil, 0o600), os.Chtimes(memory, time.Time{}, time.Now().Add(-30*time.Second))); err != nil {
		t.Fatal(err)
	}
	done := make(chan error, 1)
	go func() { done <- errOf(a.Maintenance(t.Context(), true)) }()
	eventually(t, "it to wait", func() bool {
		now, err := a.Emptying(t.Context())
		return len(done) > 0 || err == nil && len(now.Moving) == 1
	})
	if len(done) > 0 {
		t.Error("maintenance did not wait")
	}
	if err := errors.Join(os.Remove(memory), <-done); err != nil {
		t.Error(err)
	}
}
