package replication

import (
	"context"
	"os"
	"path/filepath"
	"testing"
	"time"
)

// TestCaptureAfterAnAdoption takes a snapshot before Replicate has cleaned up after the previous agent. The capture
// must clean up itself, and the later cleanup must leave its files alone.
func TestCaptureAfterAnAdoption(t *testing.T) {
	s := newResizableGuest(t)
	scratch := filepath.Join(s.Capturer.viewsDir(), "disk0")
	if err := os.MkdirAll(scratch, 0o700); err != nil {
		t.Fatal(err)
	}
	capture, err := s.Capturer.CaptureLive(t.Context(), s.m, CaptureOptions{ID: "new", SkipChangeTracking: true})
	if err != nil {
		t.Fatal(err)
	}
	defer capture.Close(t.Context())
	if _, err := os.Stat(scratch); err == nil {
		t.Error("the previous agent's scratch file is left")
	}
	s.Capturer.recoverInterrupted(t.Context(), s.m)
	if _, err := os.Stat(s.Capturer.viewsDir()); err != nil {
		t.Errorf("the cleanup has removed an open capture: %v", err)
	}
}

func (noGuard) AnnouncePause(context.Context, uint64, time.Duration) error { return nil }
func (noGuard) EndPause(context.Context, uint64) (bool, error)             { return false, nil }
