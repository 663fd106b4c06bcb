package backup

import (
	"bytes"
	"context"
	"crypto/sha256"
	"errors"
	"fmt"
	"os"
	"strings"
	"time"

	"github.com/google/uuid"

	"vmctl/ha"
	"vmctl/node/api"
	"vmctl/node/events"
	"vmctl/node/guest"
	"vmctl/node/records"
	"vmctl/node/task"
	"vmctl/snapshot"
	"vmctl/snapshot/repository"
	"vmctl/vm"
	"vmctl/vm/disk"
	"vmctl/vm/host"
)

const (
	// testGuestPrefix starts the names of the guests that restore tests create.
	testGuestPrefix = "backup-test-"
	// shortIDLength is how many characters of a backup's ID appear in messages and in the name of a
	// restore test's guest.
	shortIDLength = 8
	// restoreTestTimeout is the default time that a test guest has to show that it booted.
	restoreTestTimeout = 10 * time.Minute
	// loginPrompt is the console output that shows that a guest has booted.
	loginPrompt = "login:"
)

// TestBackup runs a restore test: it starts a guest from the backup on this node, without a
// network, and then removes that guest.
func (b *Manager) TestBackup(ctx context.Context, guestName string, o api.BackupTestOptions, progress func(api.BackupProgress)) (work api.BackupProgress, err error) {
	found, err := b.selectBackup(ctx, guestName, api.BackupRestoreOptions{ID: o.ID, Place: o.Place, Origin: o.Origin})
	if err != nil {
		return work, err
	}
	found = b.withCurrentName(found)
	view, op := found.view(), "test the backup of "+found.Spec.Name
	work = api.BackupProgress{Place: found.target.Name, Backup: &view}
	work.SnapshotWork = api.SnapshotProgress{VM: found.Spec.Name, Snapshot: found.Name, Phase: api.BackupCopying, TotalBytes: found.Bytes}
	progress(work)
	if err := b.checkTestResources(found.Snapshot); err != nil && !o.Force {
		return work, api.Errorf(api.Conflict, "%s: %v", op, err).WithHint("Test it on the other node, or when resources are free. --force tries anyway.")
	}
	readProgress := func(read int64) {
		update := work
		update.DoneBytes, update.Progress = read, float64(read)/float64(max(found.Bytes, 1))
		progress(update)
	}
	var took time.Duration
	failed, err := verifyInTarget(ctx, b, found, readProgress)
	if err == nil && failed == "" {
		var snap snapshot.Snapshot
		if snap, err = b.fetch(ctx, found, readProgress); err == nil {
			took, failed, err = b.bootTestGuest(ctx, snap, o, func(s api.SnapshotProgress) { work.SnapshotWork = s; progress(work) })
		}
	}
	if errors.Is(err, errNoBootSignal) && lacksBootSignal(b, found.VM, o) {
		return work, api.Errorf(api.Failed, "%s: %v. The original guest shows neither, so the test is inconclusive", op, err).
			WithHint("Specify text that the guest prints on its serial console once it is up: --console TEXT.")
	}
	if errors.Is(err, errNoBootSignal) {
		failed, err = err.Error(), nil
	}
	if err != nil {
		return work, targetError(op, err)
	}
	result := records.RestoreTest{VM: found.VM, Target: found.target.Name, ID: found.ID, Captured: found.Time, Time: time.Now(), Took: took, Failed: failed}
	if err := b.Catalog.recordTest(result); err != nil {
		return work, err
	}
	severity, text := events.Info, fmt.Sprintf("the backup of %s from %s works: it answered %.1f s after its start", found.Spec.Name, found.Time.Local().Format(time.DateTime), took.Seconds())
	if failed != "" {
		severity, text = events.Warning, fmt.Sprintf("the backup of %s from %s does not work: %s", found.Spec.Name, found.Time.Local().Format(time.DateTime), failed)
	}
	b.Journal.Record(severity, "backup-tested", found.Spec.Name, text)
	work.VM, work.Phase, work.Progress = found.Spec.Name, api.SnapshotDone, 1
	work.Trial = &api.RestoreTestResult{ID: result.ID, Place: found.target.Name, Made: api.Time{Time: result.Captured}, Time: api.Time{Time: result.Time}, Seconds: took.Seconds(), Failed: failed}
	return work, nil
}

// damagedPrefix starts the failure reason of a restore test that found damaged data in one target,
// as opposed to a guest that did not boot. isDamaged looks for it in stored results, so the text
// must not change.
const damagedPrefix = "it is damaged in place "

func isDamaged(t *records.RestoreTest) bool { return strings.HasPrefix(t.Failed, damagedPrefix) }

// verifyInTarget reads the entire backup from its target, because a local copy proves nothing about
// the target. failed describes any damage; an error means that the result is unknown.
func verifyInTarget(ctx context.Context, b *Manager, found storedBackup, progress func(read int64)) (failed string, err error) {
	unlock, err := b.locks.lockTarget(ctx, found.target.Name)
	if err != nil {
		return "", err
	}
	defer unlock()
	ctx, advance := withStallTimeout(ctx)
	defer advance(-1)
	_, err = found.store.VerifyWithProgress(ctx, found.Key, func(read int64) { advance(read); progress(read) })
	if ctx.Err() != nil {
		return "", context.Cause(ctx)
	}
	if !errors.Is(err, repository.ErrDamaged) || errors.Is(err, repository.ErrUnreachable) {
		return "", err
	}
	if _, err := found.store.Get(ctx, found.Key); err != nil && !errors.Is(err, repository.ErrDamaged) { // the backup was pruned during the read
		return "", err
	}
	reason, _, _ := strings.Cut(err.Error(), "\n")
	return fmt.Sprintf("%s%s, which `vmctl backup check %[2]s --read-data` may repair: %s", damagedPrefix, found.target.Name, reason), nil
}

// checkTestResources fails if this host lacks the memory or disk space to run the backup next to
// its guests.
func (b *Manager) checkTestResources(snap snapshot.Snapshot) error {
	free, err := host.ProcAndSysFS{}.AvailableMemoryBytes()
	if err != nil {
		return err
	}
	if needs := int64(snap.Spec.ResourceRequirements().Memory) + b.budget.ReservedBytes(); free < needs {
		return fmt.Errorf("it needs %v of memory, and %v are free", vm.Size(needs), vm.Size(free)/vm.MiB*vm.MiB)
	}
	left, total, err := disk.FileSystemSpace(b.StateDir)
	if err != nil {
		return err
	}
	if needs := 2*snap.Bytes + snapshot.ReservedFreeBytes(total); left < needs { // the data is stored twice: as a local snapshot and as the test guest's disks
		return fmt.Errorf("it needs %v of disk space, and %v are free", vm.Size(needs)/vm.MiB*vm.MiB, vm.Size(left)/vm.MiB*vm.MiB)
	}
	return nil
}

// bootTestGuest boots a local snapshot as a guest without a network, waits until it is up, and
// removes it. failed describes why the backup does not work; an error means that the result is
// unknown.
func (b *Manager) bootTestGuest(ctx context.Context, snap snapshot.Snapshot, o api.BackupTestOptions, progress func(api.SnapshotProgress)) (took time.Duration, failed string, err error) {
	b.restoreTestMu.Lock()
	defer b.restoreTestMu.Unlock()
	id, err := b.Snapshots.CreateRestoreTestGuest(ctx, snap.ID, testGuestPrefix+strings.ToLower(snap.ID[:min(shortIDLength, len(snap.ID))]), o.Force, progress)
	if err != nil {
		return 0, "", err
	}
	defer func() {
		ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), time.Minute) // do not block forever if the agent is stopping
		defer cancel()
		if failed := b.remover.Remove(ctx, id, true); err == nil && failed != nil {
			err = fmt.Errorf("remove the test guest: %w", failed)
		}
	}()
	progress(api.SnapshotProgress{VM: snap.Spec.Name, Snapshot: snap.Name, Phase: api.SnapshotStarting})
	began := time.Now()
	if _, err := b.power.Act(ctx, id, api.Start, api.LifecycleOptions{Force: o.Force}); err != nil {
		if ctx.Err() != nil {
			return 0, "", ctx.Err()
		}
		if api.AsError(err).Code != api.Failed { // the agent refused the start, for example for lack of memory, so the backup is not at fault
			return 0, "", err
		}
		return 0, oneLine(err), nil
	}
	g, err := b.OwnedGuest(id)
	if err != nil {
		return 0, "", err
	}
	timeout := restoreTestTimeout
	if o.TimeoutSeconds > 0 {
		timeout = time.Duration(o.TimeoutSeconds * float64(time.Second))
	}
	marker := loginPrompt
	if o.Console != "" {
		marker = o.Console
	}
	for time.Since(began) < timeout {
		switch {
		case ctx.Err() != nil:
			return 0, "", ctx.Err()
		case hasBooted(g, marker):
			return time.Since(began), "", nil
		case !g.IsRunning():
			return 0, "it stopped before it finished booting", nil
		}
		task.Sleep(ctx, 200*time.Millisecond)
	}
	return 0, "", bootTimeoutError{timeout, marker}
}

// errNoBootSignal means that a test guest is running but has not shown that it booted.
var errNoBootSignal = errors.New("silent")

type bootTimeoutError struct {
	timeout time.Duration
	marker  string
}

func (s bootTimeoutError) Error() string {
	return fmt.Sprintf("within %v no guest agent answered, and there was no %q on its console", s.timeout, s.marker)
}

func (bootTimeoutError) Is(target error) bool { return target == errNoBootSignal }

// lacksBootSignal reports whether a restore test cannot detect that a guest has booted, because
// even the original guest has neither a login prompt nor a responding guest agent. It returns false
// if the user named console text to wait for.
func lacksBootSignal(b *Manager, vm string, o api.BackupTestOptions) bool {
	g := b.Guests.Get(vm)
	return o.Console == "" && g != nil && !hasBooted(g, loginPrompt)
}

// hasBooted reports whether the guest agent responds or the serial console log contains marker.
func hasBooted(g *guest.Guest, marker string) bool {
	if hasGuestAgent(g) {
		return true
	}
	console, err := os.ReadFile(g.Layout.SerialLogPath())
	return err == nil && bytes.Contains(console, []byte(marker))
}

// hasGuestAgent reports whether the guest agent responds.
func hasGuestAgent(g *guest.Guest) bool {
	m := g.State().Machine()
	return m != nil && m.GuestClockSyncer != nil && m.GuestClockSyncer.GuestAgentStatus().Responding
}

// isTestGuest reports whether a spec belongs to the temporary guest of a restore test; see
// CreateRestoreTestGuest. Only the UUID proves that, because a user may give a guest such a name
// and spec.
func isTestGuest(s vm.Spec) bool {
	id, named := strings.CutPrefix(s.Name, testGuestPrefix)
	parsed, err := uuid.Parse(s.UUID)
	return err == nil && parsed == markAsTestUUID(parsed) && named && len(id) == shortIDLength && len(s.NICs) == 0 && s.CPUs == 1 && !s.Autostart &&
		s.Protection.Level == vm.ProtectNone && s.Restart.Policy == vm.RestartNever
}

// markAsTestUUID replaces the last 48 bits of a random UUID with a checksum of the others. The mark is thus
// stored atomically with the guest, and a clone, which gets a new UUID, does not inherit it.
func markAsTestUUID(id uuid.UUID) uuid.UUID {
	sum := sha256.Sum256(append([]byte(testGuestPrefix), id[:10]...))
	copy(id[10:], sum[:])
	return id
}

// removeStaleTestGuests removes the guests of restore tests that a previous agent did not finish.
func (b *Manager) removeStaleTestGuests(ctx context.Context) {
	if !b.restoreTestMu.TryLock() { // a test is running, and its guest is not stale
		return
	}
	defer b.restoreTestMu.Unlock()
	for _, g := range b.Guests.List() {
		if !g.IsOwner() || !isTestGuest(g.Spec()) {
			continue
		}
		if err := b.remover.Remove(ctx, g.ID, true); err != nil {
			b.Log.Warn("cannot remove the guest of an interrupted restore test", "vm", g.Name(), "error", err)
		}
	}
}

const (
	// restoreTestInterval is the time between automatic tests of a guest's backups in one target.
	restoreTestInterval = 7 * 24 * time.Hour
	// restoreTestPollInterval is how often the scheduler checks for a due test.
	restoreTestPollInterval = 30 * time.Minute
)

// runRestoreTests tests the newest backup of each of this node's guests in each target once a week,
// resources permitting, until ctx is cancelled.
func (b *Manager) runRestoreTests(ctx context.Context) {
	task.Every(ctx, restoreTestPollInterval, func() { testNextDue(ctx, b, time.Now()) })
}

// testNextDue runs at most one due restore test.
func testNextDue(ctx context.Context, b *Manager, now time.Time) {
	rows, err := b.Catalog.guestStatuses("")
	if err != nil {
		b.Log.Warn("cannot read which backups were tested", "error", err)
		return
	}
	for _, r := range dueForTest(rows, now) {
		g := b.Guests.Get(r.VM)
		if g == nil || !g.IsOwner() || !hasBooted(g, loginPrompt) { // without a login prompt or guest agent, a test could not detect the boot
			continue
		}
		job, done := b.jobs.Track(ctx, "run a scheduled restore test", b.Guests.NameOf(ha.GuestID(r.VM)))
		_, err := b.TestBackup(job, r.VM, api.BackupTestOptions{Place: r.Target}, func(update api.BackupProgress) { api.ReportJobProgress(job, update) })
		done()
		if err == nil || ctx.Err() != nil {
			return // at most one test per call
		}
		b.Log.Info("restore test postponed", "vm", g.Name(), "target", r.Target, "reason", err)
	}
}

// dueForTest returns the status rows that have a backup but no restore test within
// restoreTestInterval.
func dueForTest(rows []records.BackupStatus, now time.Time) (list []records.BackupStatus) {
	for _, r := range rows {
		if !r.Last.IsZero() && (r.RestoreTest == nil || now.Sub(r.RestoreTest.Time) >= restoreTestInterval || isInFuture(r.RestoreTest.Time, now)) {
			list = append(list, r)
		}
	}
	return list
}
