package replication

import (
	"context"
	"os"
	"path/filepath"
	"testing"
	"time"

	"vmctl/node/state/statetest"
	"vmctl/vm/disk"
)

// TestCaptureAfterAnAdoption takes a snapshot before Replicate has cleaned up after the previous agent. The capture
// must clean up itself, and the later cleanup must leave its files alone.
func TestCaptureAfterAnAdoption(t *testing.T) {
	s := newResizableGuest(t)
	scratch := filepath.Join(viewsDir(s.guest), "disk0")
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
	if _, err := os.Stat(viewsDir(s.guest)); err != nil {
		t.Errorf("the cleanup has removed an open capture: %v", err)
	}
}

// TestCaptureIsRemovedWithItsQEMU covers a guest that has failed over or stayed stopped after an interrupted snapshot.
func TestCaptureIsRemovedWithItsQEMU(t *testing.T) {
	g := statetest.NewGuest(t, "b")
	s := NewPrimary(&Service{}, g.Guest)
	if err := os.MkdirAll(filepath.Join(viewsDir(s.guest), "disk0"), 0o700); err != nil {
		t.Fatal(err)
	}
	s.RecordUnobservedQEMUExit()
	if !disk.IsMissing(viewsDir(s.guest)) {
		t.Error("the scratch files are left")
	}
}

func (noGuard) AnnouncePause(context.Context, uint64, time.Duration) error { return nil }
func (noGuard) EndPause(context.Context, uint64) (bool, error)             { return false, nil }
