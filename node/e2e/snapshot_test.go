package e2e

import (
	"encoding/json"
	"strings"
	"testing"
	"time"

	"vmctl/node/api"
	"vmctl/packaging/lab"
)

// takeSnapshot takes a snapshot of the guest. It returns the snapshot and a lower bound for the
// step counter that the guest's workload has in that snapshot.
func (b *testbed) takeSnapshot(on *lab.Host, args ...string) (s api.Snapshot, counter uint64) {
	b.t.Helper()
	out, err := on.RunVmctl(b.t.Context(), append([]string{"--output", "json", "snapshot", "create", lab.GuestName}, args...)...)
	b.must(err)
	b.must(json.Unmarshal([]byte(out), &s))
	b.t.Logf("%s: paused for %.1f ms, %d KiB, %d KiB of them new", s.Name, s.PauseMS, s.Bytes>>10, s.StoredBytes>>10)
	return s, b.recorder.WorkloadStepCountAt(s.Time.Time)
}

// waitForSteps waits until the guest's workload has done the given number of further steps.
func (b *testbed) waitForSteps(steps uint64) {
	b.t.Helper()
	from, _, _ := b.recorder.LastGuestStatus()
	b.must(lab.Eventually(b.t.Context(), 30*time.Second, func() error {
		if now, _, _ := b.recorder.LastGuestStatus(); now.Counter < from.Counter+steps {
			return api.Errorf(api.Failed, "the guest is at %d, it was at %d", now.Counter, from.Counter)
		}
		return nil
	}))
}

// restoreAndCheck restores a snapshot, and checks that the guest resumes from it with matching
// memory and disks.
func (b *testbed) restoreAndCheck(on *lab.Host, to api.Snapshot, counter uint64, args ...string) (work api.SnapshotProgress) {
	b.t.Helper()
	b.recorder.ExpectSnapshotRestore()
	began := time.Now()
	out, err := on.RunVmctl(b.t.Context(), append([]string{"--output", "json", "snapshot", "restore", lab.GuestName, to.Name}, args...)...)
	b.must(err)
	b.must(json.Unmarshal([]byte(out), &work))
	status := b.waitForRecordAfter(time.Now())
	took := time.Since(began)
	b.t.Logf("restored %s within %v", to.Name, took.Round(time.Millisecond))
	if maxCounter := counter + uint64(took.Seconds()*lab.WorkloadStepsPerSecond) + 5; status.Token != b.initial.Token || status.Counter < counter || status.Counter > maxCounter || !work.Resumed {
		b.t.Errorf("the guest is at %+v; snapshot %s has counter %d: %+v", status, to.Name, counter, work)
	}
	found, err := on.VerifyRunningGuestDisks(b.t.Context(), b.vm.UUID)
	b.must(err)
	b.t.Logf("the guest's disks: %s", found)
	return work
}

// TestSnapshots restores a running guest to an earlier snapshot, and then to the snapshot that the
// first restore took of the state it replaced. It also resumes a clone with the snapshot's memory.
func TestSnapshots(t *testing.T) {
	b := newTestbed(t, "--protection", "none", "--disk", "16M,format=qcow2", "--display", "vnc", "--cpus", "2")
	first, at := b.takeSnapshot(b.A, "first", "--description", "as it was")
	b.waitForSteps(20)
	work := b.restoreAndCheck(b.A, first, at)
	if work.Kept == "" {
		t.Fatalf("the state before the restore was not saved as a snapshot: %+v", work)
	}
	b.waitForSteps(10)
	later, err := b.A.API().Snapshot(t.Context(), lab.GuestName, work.Kept)
	b.must(err)
	if later.Parent != "first" || later.StoredBytes > first.StoredBytes/2 {
		t.Errorf("the snapshot taken before the restore is %+v", later)
	}
	b.restoreAndCheck(b.A, later, b.recorder.WorkloadStepCountAt(later.Time.Time), "--discard-current")
	out, err := b.A.RunVmctl(t.Context(), "snapshot", "ls", lab.GuestName)
	b.must(err)
	if !strings.Contains(out, later.Name+" *") || !strings.Contains(out, "as it was") {
		t.Errorf("the list is\n%s", out)
	}
	_, err = b.A.RunVmctl(t.Context(), "vm", "kill", lab.GuestName)
	b.must(err)
	b.recorder.ExpectSnapshotRestore()
	_, err = b.A.RunVmctl(t.Context(), "snapshot", "clone", lab.GuestName, "first", "again", "--memory")
	b.must(err)
	if status := b.waitForRecordAfter(time.Now()); status.Token != b.initial.Token || status.Counter < at || status.Counter > at+100 {
		t.Errorf("a clone with the memory of a snapshot at %d reports %+v", at, status)
	}
}
