package e2e

import (
	"encoding/json"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"vmctl/node/api"
	"vmctl/packaging/lab"
)

// TestBackupOutlivesBothHosts backs up a running, protected guest, then loses the owner for good
// and wipes the peer's state. With only the backup target and its key, the peer must resume the
// guest from the backup with matching memory and disks.
func TestBackupOutlivesBothHosts(t *testing.T) {
	b := newTestbed(t, "--protection", "resume")
	target, key := t.TempDir(), filepath.Join(t.TempDir(), "key")
	add := []string{"backup", "place", "add", "nas", "dir:" + target, "--key-file", key}
	out, err := b.A.RunVmctl(t.Context(), add...)
	b.must(err)
	secret, err := os.ReadFile(key)
	b.must(err)
	if !strings.Contains(out, strings.TrimSpace(string(secret))) {
		t.Errorf("the new key is not shown: %s", out)
	}
	b.must(lab.Eventually(t.Context(), 30*time.Second, func() error {
		if list, err := (api.BackupClient{Client: b.B.API()}).Places(t.Context()); err != nil || len(list) != 1 || list[0].Reason != "" {
			return api.Errorf(api.Failed, "the other node knows of %+v: %v", list, err)
		}
		return nil
	}))
	b.runBackup(b.A)
	b.waitForSteps(20)
	second, at := b.runBackup(b.A)
	if second.StoredBytes > second.Bytes/2 {
		t.Errorf("the second backup has added %d of %d bytes", second.StoredBytes, second.Bytes)
	}

	b.must(b.B.PowerCut(t.Context()))
	b.must(b.A.PowerCut(t.Context()))
	b.must(os.RemoveAll(b.B.StateDir()))
	b.must(b.B.PowerOn(t.Context()))
	b.recorder.ExpectSnapshotRestore()
	if _, err := b.B.RunVmctl(t.Context(), "backup", "place", "add", "nas", "dir:"+target); err == nil || !strings.Contains(err.Error(), "no key was given") {
		t.Errorf("adding the target without its key: got %v, want a refusal", err)
	}
	_, err = b.B.RunVmctl(t.Context(), add...)
	b.must(err)
	began := time.Now()
	out, err = b.B.RunVmctl(t.Context(), "backup", "restore", lab.GuestName)
	b.must(err)
	t.Logf("restored within %v: %s", time.Since(began).Round(time.Millisecond), out)
	runPeriod, err := b.recorder.WaitForGuestRunningOn(t.Context(), b.B.Name, began, 20*time.Second)
	b.must(err)
	if runPeriod.BootID != b.initial.Token || runPeriod.FirstStep < at || runPeriod.FirstStep > at+5 {
		t.Errorf("the guest resumed with %+v; the backup has counter %d", runPeriod, at)
	}
	found, err := b.B.VerifyRunningGuestDisks(t.Context(), b.vm.UUID)
	b.must(err)
	t.Logf("the guest's disks: %s", found)
}

// runBackup backs up the guest. It returns the backup and a lower bound for the step counter that
// the guest's workload has in that backup.
func (b *testbed) runBackup(on *lab.Host, args ...string) (backup api.Backup, counter uint64) {
	b.t.Helper()
	began := time.Now()
	out, err := on.RunVmctl(b.t.Context(), append([]string{"--output", "json", "backup", "run", lab.GuestName}, args...)...)
	b.must(err)
	var list []api.Backup
	b.must(json.Unmarshal([]byte(out), &list))
	if len(list) != 1 {
		b.t.Fatalf("the backup run returned %+v", list)
	}
	b.t.Logf("backed up within %v: %d KiB, %d KiB of them new", time.Since(began).Round(time.Millisecond), list[0].Bytes>>10, list[0].StoredBytes>>10)
	return list[0], b.recorder.WorkloadStepCountAt(list[0].Time.Time)
}
