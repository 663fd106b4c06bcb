//go:build long

package backup

import (
	"errors"
	"fmt"
	"slices"
	"testing"
	"time"

	"vmctl/node/api"
	"vmctl/snapshot/repository"
	"vmctl/vm"
)

// TestTargetLowAlarm checks that the alarm is raised while the next backup still fits and cleared
// when the limit is raised, and that writes beyond the limit fail.
func TestTargetLowAlarm(t *testing.T) {
	b := newFixture(t)
	options := api.BackupTargetOptions{Name: "nas", URL: "dir:" + t.TempDir(), LimitBytes: 10 << 20}
	_, err := b.AddPlace(t.Context(), options)
	b.must(err)
	g := b.Commands.Guests.NewGuest(vm.Spec{Name: "web", UUID: "web-uuid"})
	b.Commands.Guests.Add(g)
	g.SetOwner("a", 1)
	worker, now := &targetWorker{Manager: b.Manager, retries: map[string]retryState{}}, time.Now()
	raised := func() bool {
		t.Helper()
		now = now.Add(targetSpaceInterval)
		worker.checkFreeSpace(t.Context(), b.target("nas"), now)
		b.must(b.updateAlarms(now))
		b.desk.Journal.Flush()
		return slices.Contains(b.desk.ActiveAlarmKinds(), alarmTargetLow)
	}
	warned := 0
	for n := 0; err == nil; n++ {
		if _, err = b.copyAndRecord(t.Context(), b.target("nas"), b.snapshot("web", fmt.Sprint("backup-", n), randomBytes(uint64(n), 1<<20)), ignoreProgress); err == nil && raised() {
			warned++
		}
		if n > 20 {
			t.Fatal("the target accepts backups beyond its size limit")
		}
	}
	if !errors.Is(err, repository.ErrFull) || warned == 0 || warned > 3 {
		t.Errorf("the alarm was active for %d backups, then: %v", warned, err)
	}
	targets, err := b.Places(t.Context())
	if err != nil || targets[0].LeftBytes == nil || *targets[0].LeftBytes > 1<<20 || targets[0].LimitBytes != 10<<20 {
		t.Errorf("targets: %+v, %v", targets, err)
	}
	options.LimitBytes = 100 << 20
	_, err = b.AddPlace(t.Context(), options)
	b.must(err)
	if raised() {
		t.Error("the alarm is still active after the limit was raised")
	}
}
