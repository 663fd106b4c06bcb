//go:build long

package e2e

import (
	"context"
	"net"
	"net/http"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/johannesboyne/gofakes3"
	"github.com/johannesboyne/gofakes3/backend/s3mem"

	"vmctl/node/api"
	"vmctl/packaging/lab"
	"vmctl/store/seedtest"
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
	_, err = b.A.RunVmctl(t.Context(), "backup", "target", "add", "usb", "dir:"+target)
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
	if !strings.Contains(out, " ago, tested") || strings.Contains(out, "backup-test") {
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
	_, err := b.A.RunVmctl(t.Context(), "backup", "target", "add", "nas", "dir:"+target)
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

var replicaBackupRandom = seedtest.NewRand()

// waitForTargets waits until a host knows the given number of backup targets.
func (b *testbed) waitForTargets(on *lab.Host, targets int) {
	b.t.Helper()
	b.must(lab.Eventually(b.t.Context(), 30*time.Second, func() error {
		if list, err := (api.BackupClient{Client: on.API()}).Places(b.t.Context()); err != nil || len(list) != targets {
			return api.Errorf(api.Failed, "%s knows of %+v: %v", on.Name, list, err)
		}
		return nil
	}))
}

// TestBackupOfTheReplica checks that the peer backs up a protected guest from its replica, without
// a snapshot on the owner, and that the backup restores. If the peer cannot reach the target, the
// data goes through the owner. If the peer is down, the owner backs up the guest itself.
func TestBackupOfTheReplica(t *testing.T) {
	b := newTestbed(t, "--protection", "resume")
	target := filepath.Join(t.TempDir(), "nas")
	b.must(os.Mkdir(target, 0o700))
	_, err := b.A.RunVmctl(t.Context(), "backup", "target", "add", "nas", "dir:"+target)
	b.must(err)
	b.waitForTargets(b.B, 1)
	b.webhook.Reset()
	first, _ := b.runBackup(b.A)
	b.waitForSteps(20)
	requested := time.Now()
	second, at := b.runBackup(b.A)
	if second.Time.Before(requested.Truncate(time.Millisecond)) {
		t.Errorf("the backup was requested at %v, and has the guest's state of %v", requested, second.Time)
	}
	if first.Node != b.B.Name || second.Node != b.B.Name || !second.Memory || second.StoredBytes > first.StoredBytes/2 {
		t.Errorf("backed up: %+v, %+v", first, second)
	}
	b.waitForSteps(20)
	notifications := strings.Join(b.webhook.Notifications(), " ")
	if strings.Contains(notifications, "snapshot-taken") || strings.Contains(notifications, "replication-lost") ||
		strings.Contains(notifications, "checkpoint-late") {
		t.Errorf("unexpected notifications during the backup of the replica: %s", notifications)
	}
	list, err := b.A.API().Snapshots(t.Context(), lab.GuestName)
	b.must(err)
	for _, s := range list {
		if strings.Join(s.Nodes, " ") != b.B.Name {
			t.Errorf("snapshot %s is on %v", s.Name, s.Nodes)
		}
	}

	b.recorder.ExpectSnapshotRestore()
	_, err = b.A.RunVmctl(t.Context(), "backup", "restore", lab.GuestName, "--id", second.ID, "--discard-current")
	b.must(err)
	if status := b.waitForRecordAfter(time.Now()); status.Token != b.initial.Token || status.Counter < at || status.Counter > at+200 || status.Broken {
		t.Errorf("the guest is at %+v; the backup has counter %d", status, at)
	}
	found, err := b.A.VerifyRunningGuestDisks(t.Context(), b.vm.UUID)
	b.must(err)
	t.Logf("the guest's disks: %s", found)
	_, err = b.A.WaitForGuestState(t.Context(), time.Minute, lab.ReplicaSynced)
	b.must(err)

	b.addOwnerOnlyTarget()
	relayed, _ := b.runBackup(b.A, "--to", "cloud")
	if relayed.Node != b.B.Name {
		t.Errorf("with a target that only the owner can reach: %+v", relayed)
	}
	b.waitForGuestEvent(b.A, "backup-through-owner")

	b.must(b.B.PowerCut(t.Context()))
	withoutPeer, _ := b.runBackup(b.A, "--to", "nas")
	if withoutPeer.Node != b.A.Name {
		t.Errorf("without the other host: %+v", withoutPeer)
	}
	b.waitForGuestEvent(b.A, "backup-without-replica")
	b.must(b.B.PowerOn(t.Context()))
}

// addOwnerOnlyTarget adds the S3 target "cloud" on A's loopback interface, which no other host can
// reach.
func (b *testbed) addOwnerOnlyTarget() {
	b.t.Helper()
	var listener net.Listener
	b.must(lab.RunInNetNamespace(b.A.NetNamespace(), func() (err error) {
		listener, err = net.Listen("tcp", "127.0.0.1:0")
		return err
	}))
	store := s3mem.New()
	b.must(store.CreateBucket("site"))
	server := &http.Server{Handler: gofakes3.New(store).Server(), ReadHeaderTimeout: time.Minute}
	go func() { _ = server.Serve(listener) }()
	b.t.Cleanup(func() { _ = server.Close() })
	credentials := filepath.Join(b.t.TempDir(), "s3")
	b.must(os.WriteFile(credentials, []byte("AWS_ACCESS_KEY_ID=a\nAWS_SECRET_ACCESS_KEY=b\n"), 0o600))
	_, err := b.A.RunVmctl(b.t.Context(), "backup", "target", "add", "cloud", "s3:http://"+listener.Addr().String()+"/site/x", "--credentials", credentials)
	b.must(err)
	b.waitForTargets(b.B, 2)
}

// TestOwnerDiesInABackup cuts the owner's power while the peer is backing up the replica. The guest
// must fail over as usual, and a new backup must succeed.
func TestOwnerDiesInABackup(t *testing.T) {
	b := newTestbed(t, "--protection", "resume")
	_, err := b.A.RunVmctl(t.Context(), "backup", "target", "add", "nas", "dir:"+t.TempDir())
	b.must(err)
	b.waitForTargets(b.B, 1)
	result := make(chan error, 1)
	go func() {
		_, err := b.A.RunVmctl(t.Context(), "backup", "run", lab.GuestName)
		result <- err
	}()
	b.must(lab.Eventually(t.Context(), time.Minute, func() error {
		if packs, err := filepath.Glob(filepath.Join(b.B.StateDir(), "snapshots", "work", "*")); err != nil || len(packs) < 2 { // one file only reserves space
			return api.Errorf(api.Failed, "nobody writes a snapshot: %v", err)
		}
		return nil
	}))
	cut := time.Now()
	b.must(b.A.PowerCut(t.Context()))
	runPeriod := b.expectResumed(b.B, cut)
	t.Logf("the command returned %v; the guest resumed with %+v", <-result, runPeriod)
	backup, _ := b.runBackup(b.B)
	if backup.Node != b.B.Name {
		t.Errorf("backed up again: %+v", backup)
	}
	b.must(b.A.PowerOn(t.Context()))
}

// TestReplicaBackupsAtRandom takes incremental backups from the replica and restores random ones.
// Memory and disks must match the time of each backup.
func TestReplicaBackupsAtRandom(t *testing.T) {
	b := newTestbed(t, "--protection", "resume")
	_, err := b.A.RunVmctl(t.Context(), "backup", "target", "add", "nas", "dir:"+t.TempDir())
	b.must(err)
	b.waitForTargets(b.B, 1)
	type backupRecord struct {
		api.Backup
		counter uint64
	}
	var all []backupRecord
	for step := range 10 {
		if len(all) < 3 || replicaBackupRandom.IntN(2) == 0 {
			b.waitForSteps(uint64(1 + replicaBackupRandom.IntN(30)))
			backup, counter := b.runBackup(b.A)
			if backup.Node != b.B.Name {
				t.Errorf("step %d: backed up by %s", step, backup.Node)
			}
			all = append(all, backupRecord{backup, counter})
			continue
		}
		backup := all[replicaBackupRandom.IntN(len(all))]
		b.recorder.ExpectSnapshotRestore()
		began := time.Now()
		_, err := b.A.RunVmctl(t.Context(), "backup", "restore", lab.GuestName, "--id", backup.ID, "--discard-current")
		b.must(err)
		status := b.waitForRecordAfter(time.Now())
		maxCounter := backup.counter + uint64(time.Since(began).Seconds()*lab.WorkloadStepsPerSecond) + 5
		if status.Token != b.initial.Token || status.Counter < backup.counter || status.Counter > maxCounter || status.Broken {
			t.Errorf("step %d: the guest is at %+v, the backup has counter %d", step, status, backup.counter)
		}
		found, err := b.A.VerifyRunningGuestDisks(t.Context(), b.vm.UUID)
		b.must(err)
		t.Logf("step %d: restored to %s: %s", step, backup.Time.Format(time.TimeOnly), found)
		_, err = b.A.WaitForGuestState(t.Context(), time.Minute, lab.ReplicaSyncedSince(began))
		b.must(err)
	}
	out, err := b.A.RunVmctl(t.Context(), "backup", "check", "nas", "--read-data")
	b.must(err)
	t.Logf("%s", out)
}

// TestOnlyRestoreTestGuestsAreRemoved kills the agent during a restore test. The next agent must
// remove the temporary guest, but not a user's guest with a similar name.
func TestOnlyRestoreTestGuestsAreRemoved(t *testing.T) {
	b := newTestbed(t, "--protection", "none")
	_, err := b.A.RunVmctl(t.Context(), "backup", "target", "add", "usb", "dir:"+t.TempDir(), "--key-file", filepath.Join(t.TempDir(), "key"))
	b.must(err)
	b.runBackup(b.A)
	const userGuest = "backup-test-database"
	_, err = b.A.RunVmctl(t.Context(), "backup", "restore", lab.GuestName, "--as", userGuest)
	b.must(err)
	names := func(ctx context.Context) string {
		list, err := b.A.API().VMs(ctx)
		b.must(err)
		var all []string
		for _, v := range list {
			all = append(all, v.Name)
		}
		return strings.Join(all, " ")
	}
	done := make(chan error, 1)
	go func() {
		_, err := b.A.RunVmctl(t.Context(), "backup", "test", lab.GuestName, "--console", "what it never says")
		done <- err
	}()
	waitForCount := func(want int) {
		t.Helper()
		b.must(lab.Eventually(t.Context(), 30*time.Second, func() error {
			if all := names(t.Context()); strings.Count(all, "backup-test-") != want {
				return api.Errorf(api.Failed, "there are %s", all)
			}
			return nil
		}))
	}
	waitForCount(2)
	b.must(b.A.KillAgent())
	<-done
	b.must(b.A.StartAgent(t.Context()))
	waitForCount(1)
	if all := names(t.Context()); !strings.Contains(all, userGuest) {
		t.Errorf("the user's guest was removed; remaining guests: %s", all)
	}
}
