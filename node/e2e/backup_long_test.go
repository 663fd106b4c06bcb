//go:build long

package e2e

import (
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"vmctl/node/api"
	"vmctl/packaging/lab"
)

// TestScheduledBackupWithUnreachableTarget checks that a scheduled backup is captured on time while
// its target is unreachable, is uploaded when the target returns, and replaces the previous backup
// as the retention policy demands. It then runs a passing and a failing restore test.
func TestScheduledBackupWithUnreachableTarget(t *testing.T) {
	b := newTestbed(t, "--protection", "none", "--append", lab.GuestKernelCmdline()+" guest.agent=1", "--initrd", files.GuestAgentInitrd)
	_, err := b.A.WaitForGuestState(t.Context(), 20*time.Second, guestAgentResponds)
	b.must(err)
	target := filepath.Join(t.TempDir(), "usb")
	b.must(os.Mkdir(target, 0o700))
	_, err = b.A.RunVmctl(t.Context(), "backup", "place", "add", "usb", "dir:"+target)
	b.must(err)
	first, _ := b.runBackup(b.A, "--quiesce")
	if !first.Quiesced {
		t.Errorf("with an agent in the guest: %+v", first)
	}
	at := time.Now().Add(65 * time.Second).Truncate(time.Minute)
	out, err := b.A.RunVmctl(t.Context(), "backup", "run", "--to", "usb", "--schedule", at.Format("15:04"), "--keep-last", "1")
	b.must(err)
	t.Logf("%s", out)
	b.must(os.Rename(target, target+"-away"))
	var pending api.VM
	b.must(lab.Eventually(t.Context(), 2*time.Minute, func() error {
		if pending, err = b.A.GetTestGuest(t.Context()); err != nil || pending.Backup == nil || len(pending.Backup.Waiting) != 1 {
			return api.Errorf(api.Failed, "no backup waits: %+v, %v", pending.Backup, err)
		}
		return nil
	}))
	if !pending.Backup.Time.Equal(first.Time.Time) || pending.State != "running" {
		t.Errorf("while the target is unreachable: %s, %+v", pending.State, pending.Backup)
	}
	b.must(os.Rename(target+"-away", target))
	b.must(lab.Eventually(t.Context(), 2*time.Minute, func() error {
		list, err := (api.BackupClient{Client: b.A.API()}).List(t.Context(), lab.GuestName)
		if err != nil || len(list.Backups) != 1 || list.Backups[0].ID == first.ID {
			return api.Errorf(api.Failed, "there are %+v: %v", list, err)
		}
		if created := list.Backups[0].Time; created.Before(at) {
			t.Errorf("the backup is dated %v, but was due at %v", created, at)
		}
		return nil
	}))
	out, err = b.A.RunVmctl(t.Context(), "backup", "test", lab.GuestName)
	b.must(err)
	t.Logf("%s", out)
	out, err = b.A.RunVmctl(t.Context(), "status")
	b.must(err)
	if !strings.Contains(out, " ago, tried") || strings.Contains(out, "backup-test") {
		t.Errorf("the status: %s", out)
	}
	if _, err = b.A.RunVmctl(t.Context(), "backup", "test", lab.GuestName, "--timeout", "1s"); err == nil || !strings.Contains(err.Error(), "does not work") {
		t.Errorf("a guest that does not answer in time: %v", err)
	}
	b.waitForAlarm(b.A, "backup-does-not-start", true)
	out, err = b.A.RunVmctl(t.Context(), "backup", "check", "usb", "--read-data")
	b.must(err)
	t.Logf("%s", out)
}

// TestScheduledBackupAfterFailover checks that the new owner runs a scheduled backup after a
// failover.
func TestScheduledBackupAfterFailover(t *testing.T) {
	b := newTestbed(t, "--protection", "resume")
	target := t.TempDir()
	_, err := b.A.RunVmctl(t.Context(), "backup", "place", "add", "nas", "dir:"+target)
	b.must(err)
	b.runBackup(b.A)
	at := time.Now().Add(100 * time.Second).Truncate(time.Minute)
	_, err = b.A.RunVmctl(t.Context(), "backup", "run", lab.GuestName, "--to", "nas", "--schedule", at.Format("15:04"))
	b.must(err)
	b.must(lab.Eventually(t.Context(), 30*time.Second, func() error {
		targets, err := (api.BackupClient{Client: b.B.API()}).Places(t.Context())
		if err != nil || len(targets) != 1 || len(targets[0].Plans) != 1 {
			return api.Errorf(api.Failed, "the other node knows of %+v: %v", targets, err)
		}
		return nil
	}))
	b.waitSynced(b.A)
	cut := time.Now()
	b.must(b.A.PowerCut(t.Context()))
	b.expectResumed(b.B, cut)
	b.must(lab.Eventually(t.Context(), 3*time.Minute, func() error {
		list, err := (api.BackupClient{Client: b.B.API()}).List(t.Context(), lab.GuestName)
		if err != nil || len(list.Backups) != 2 {
			return api.Errorf(api.Failed, "there are %+v: %v", list, err)
		}
		if latest := list.Backups[1]; latest.Node != b.B.Name || !latest.Memory || latest.Time.Before(at) {
			t.Errorf("the backup after the failover: %+v", latest)
		}
		return nil
	}))
}
