//go:build long

package node_test

import (
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"syscall"
	"testing"
	"time"

	"vmctl/node/api"
)

// TestRecoveryGivesUpAfterAttempts checks that recovery stops after the configured number of failed
// starts, even across an agent restart. The guest's desired state stays "running", and a user can
// start it again.
func TestRecoveryGivesUpAfterAttempts(t *testing.T) {
	t.Parallel()
	a := startAgent(t, "a")
	ctx := t.Context()
	disk := filepath.Join(t.TempDir(), "disk")
	if err := os.WriteFile(disk, make([]byte, 1<<20), 0o600); err != nil {
		t.Fatal(err)
	}
	a.createGuest(t, fmt.Sprintf("{name: web, memory: 64M, disks: [{path: %s, format: raw}], recovery: {attempts: 2, backoff_seconds: 0.2}}", disk))
	v, err := a.Act(ctx, "web", api.Start, 0)
	if err != nil {
		t.Fatal(err)
	}
	a.stop()
	if err := syscall.Kill(v.PID, syscall.SIGKILL); err != nil {
		t.Fatal(err)
	}
	if err := errors.Join(os.Rename(disk, disk+".away"), os.Mkdir(disk, 0o700)); err != nil { // QEMU rejects a directory
		t.Fatal(err)
	}
	a = runAgent(t, a.config)
	givenUp := func() bool {
		v, err := a.VM(ctx, "web")
		return err == nil && v.Recovery != nil && v.Recovery.State == "failed"
	}
	eventually(t, "the guest to be given up", givenUp)
	if v, err := a.VM(ctx, "web"); err != nil || !v.Run || v.State != "stopped" {
		t.Errorf("after recovery gave up: %+v, %v", v, err)
	}
	if kinds := a.guestEventKinds(t, "web"); !slices.Contains(kinds, "recovery-retry") || kinds[len(kinds)-1] != "recovery-failed" {
		t.Errorf("events %v", kinds)
	}
	a.stop()
	a = runAgent(t, a.config)
	eventually(t, "the next agent to know", givenUp)
	if n := count(a.guestEventKinds(t, "web"), "start-failed"); n != 2 {
		t.Errorf("%d failed starts, two attempts were allowed", n)
	}
	if err := errors.Join(os.Remove(disk), os.Rename(disk+".away", disk)); err != nil {
		t.Fatal(err)
	}
	if v, err := a.Act(ctx, "web", api.Start, 0); err != nil || v.PID == 0 {
		t.Errorf("a start by the user: %+v, %v", v, err)
	}
	if status, err := a.Status(ctx); err != nil || slices.ContainsFunc(status.Node.Alarms, func(x api.Alarm) bool { return x.Kind == "recovery-failed" }) {
		t.Errorf("the alarm is still active: %+v, %v", status.Node.Alarms, err)
	}
	if _, err := a.Act(ctx, "web", api.Kill, time.Second); err != nil {
		t.Error(err)
	}
}

// TestRecoveryWaitsForMissingDisk checks that a disk on a file system that is mounted late uses up
// no start attempt, and that the guest starts once the disk appears.
func TestRecoveryWaitsForMissingDisk(t *testing.T) {
	t.Parallel()
	a := startAgent(t, "a")
	ctx := t.Context()
	disk := filepath.Join(t.TempDir(), "disk")
	if err := os.WriteFile(disk, make([]byte, 1<<20), 0o600); err != nil {
		t.Fatal(err)
	}
	a.createGuest(t, fmt.Sprintf("{name: web, memory: 64M, disks: [{path: %s, format: raw}], recovery: {attempts: 1, backoff_seconds: 0.2}}", disk))
	v, err := a.Act(ctx, "web", api.Start, 0)
	if err != nil {
		t.Fatal(err)
	}
	a.stop()
	if err := errors.Join(syscall.Kill(v.PID, syscall.SIGKILL), os.Rename(disk, disk+".away")); err != nil {
		t.Fatal(err)
	}
	a = runAgent(t, a.config)
	eventually(t, "an alarm", func() bool { return slices.Contains(a.alarmKinds(t), "guest-failed") })
	// The guest has a single start attempt, which must not be used up.
	if v, err := a.VM(ctx, "web"); err != nil || !v.Run || !strings.Contains(v.Reason, disk) {
		t.Errorf("recovery does not wait for the disk: %+v, %v", v, err)
	}
	if err := os.Rename(disk+".away", disk); err != nil {
		t.Fatal(err)
	}
	eventually(t, "the guest to run", func() bool {
		v, err := a.VM(ctx, "web")
		return err == nil && v.PID != 0
	})
	if _, err := a.Act(ctx, "web", api.Kill, time.Second); err != nil {
		t.Error(err)
	}
}
