//go:build long

package e2e

import (
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"vmctl/node/api"
	"vmctl/node/e2e/lab"
)

// TestScheduledBackupWithUnreachableTarget checks that a scheduled backup is captured on time while
// its target is unreachable, is uploaded when the target returns, and replaces the previous backup
// as the retention policy demands. It then runs a passing and a failing restore test.
func TestBackupsByThemselves(t *testing.T) {
	b := newBench(t, "--protection", "none", "--append", lab.KernelLine()+" guest.agent=1", "--initrd", files.AgentInitrd)
	_, err := b.A.WaitState(t.Context(), 20*time.Second, agentAnswers)
	b.must(err)
	place := filepath.Join(t.TempDir(), "usb")
	b.must(os.Mkdir(place, 0o700))
	_, err = b.A.CLI(t.Context(), "backup", "place", "add", "usb", "dir:"+place)
	b.must(err)
	first, _ := b.backedUp(b.A, "--quiesce")
	if !first.Quiesced {
		t.Errorf("with an agent in the guest: %+v", first)
	}
	at := time.Now().Add(65 * time.Second).Truncate(time.Minute)
	out, err := b.A.CLI(t.Context(), "backup", "run", "--to", "usb", "--schedule", at.Format("15:04"), "--keep-last", "1")
	b.must(err)
	t.Logf("%s", out)
	b.must(os.Rename(place, place+"-away"))
	var waits api.VM
	b.must(lab.Eventually(t.Context(), 2*time.Minute, func() error {
		if waits, err = b.A.Show(t.Context()); err != nil || waits.Backup == nil || len(waits.Backup.Waiting) != 1 {
			return api.Errorf(api.Failed, "no backup waits: %+v, %v", waits.Backup, err)
		}
		return nil
	}))
	if !waits.Backup.Time.Equal(first.Time.Time) || waits.State != "running" {
		t.Errorf("while the place is away: %s, %+v", waits.State, waits.Backup)
	}
	b.must(os.Rename(place+"-away", place))
	b.must(lab.Eventually(t.Context(), 2*time.Minute, func() error {
		list, err := (api.BackupClient{Client: b.A.API()}).List(t.Context(), lab.GuestName)
		if err != nil || len(list.Backups) != 1 || list.Backups[0].ID == first.ID {
			return api.Errorf(api.Failed, "there are %+v: %v", list, err)
		}
		if made := list.Backups[0].Time; made.Before(at) {
			t.Errorf("it is of %v, and was due at %v", made, at)
		}
		return nil
	}))
	out, err = b.A.CLI(t.Context(), "backup", "test", lab.GuestName)
	b.must(err)
	t.Logf("%s", out)
	out, err = b.A.CLI(t.Context(), "status")
	b.must(err)
	if !strings.Contains(out, " ago, tried") || strings.Contains(out, "backup-test") {
		t.Errorf("the status: %s", out)
	}
	if _, err = b.A.CLI(t.Context(), "backup", "test", lab.GuestName, "--timeout", "1s"); err == nil || !strings.Contains(err.Error(), "does not work") {
		t.Errorf("a guest that does not answer in time: %v", err)
	}
	b.alarm(b.A, "backup-does-not-start", true)
	out, err = b.A.CLI(t.Context(), "backup", "check", "usb", "--read-data")
	b.must(err)
	t.Logf("%s", out)
}

// TestScheduledBackupAfterFailover checks that the new owner runs a scheduled backup after a
// failover.
func TestBackupsGoOnAfterAFailover(t *testing.T) {
	b := newBench(t, "--protection", "resume")
	place := t.TempDir()
	_, err := b.A.CLI(t.Context(), "backup", "place", "add", "nas", "dir:"+place)
	b.must(err)
	b.backedUp(b.A)
	at := time.Now().Add(100 * time.Second).Truncate(time.Minute)
	_, err = b.A.CLI(t.Context(), "backup", "run", lab.GuestName, "--to", "nas", "--schedule", at.Format("15:04"))
	b.must(err)
	b.must(lab.Eventually(t.Context(), 30*time.Second, func() error {
		places, err := (api.BackupClient{Client: b.B.API()}).Places(t.Context())
		if err != nil || len(places) != 1 || len(places[0].Plans) != 1 {
			return api.Errorf(api.Failed, "the other node knows of %+v: %v", places, err)
		}
		return nil
	}))
	b.synced(b.A)
	cut := time.Now()
	b.must(b.A.PowerCut(t.Context()))
	b.resumed(b.B, cut)
	b.must(lab.Eventually(t.Context(), 3*time.Minute, func() error {
		list, err := (api.BackupClient{Client: b.B.API()}).List(t.Context(), lab.GuestName)
		if err != nil || len(list.Backups) != 2 {
			return api.Errorf(api.Failed, "there are %+v: %v", list, err)
		}
		if made := list.Backups[1]; made.Node != b.B.Name || !made.Memory || made.Time.Before(at) {
			t.Errorf("the backup after the failover: %+v", made)
		}
		return nil
	}))
}
