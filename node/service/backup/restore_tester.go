package backup

import (
	"context"
	"crypto/sha256"
	"errors"
	"fmt"
	"maps"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/google/uuid"

	"vmctl/ha"
	"vmctl/node/api"
	"vmctl/node/events"
	"vmctl/node/records"
	"vmctl/node/service"
	"vmctl/node/service/guests"
	"vmctl/node/service/snapshots"
	"vmctl/node/task"
	"vmctl/snapshot"
	"vmctl/vm/disk"
	"vmctl/vm/host"
	"vmctl/vm/localtime"
	"vmctl/vm/specs"
	"vmctl/vm/wait"
)

// Tester runs restore tests, on request and once a week.
type Tester struct {
	service.Base
	catalog  *Catalog
	targets  *Targets
	restorer *snapshots.Restorer
	cloner   *snapshots.Cloner
	power    *guests.Power
	remover  *guests.Remover
	budget   *host.CheckpointRAMBudget
	jobs     *api.JobList

	testGuestMu sync.Mutex           // held while the temporary guest of a restore test exists
	postponed   map[string]time.Time // by RestoreTestKey: since when a due test has failed to run unreported; owned by Run
}

// NewTester returns a Tester.
func NewTester(targets *Targets, restorer *snapshots.Restorer, cloner *snapshots.Cloner, power *guests.Power, remover *guests.Remover,
	budget *host.CheckpointRAMBudget, jobs *api.JobList,
) *Tester {
	return &Tester{
		Base: targets.Base, catalog: targets.catalog, targets: targets, restorer: restorer, cloner: cloner, power: power, remover: remover,
		budget: budget, jobs: jobs, postponed: map[string]time.Time{},
	}
}

const (
	// testGuestPrefix starts the names of the guests that restore tests create.
	testGuestPrefix = "backup-test-"
	// shortIDLength is how many characters of a backup's ID appear in messages and in the name of a
	// restore test's guest.
	shortIDLength = 8
	// restoreTestTimeout is the default time that a test guest has to show that it booted.
	restoreTestTimeout = 10 * time.Minute
)

// TestBackup runs a restore test: it starts a guest from the backup on this node, without a
// network, and then removes that guest.
func (rt *Tester) TestBackup(ctx context.Context, guestName string, o api.BackupTestOptions,
	progress func(api.BackupProgress),
) (work api.BackupProgress, err error) {
	found, err := rt.targets.selectBackup(ctx, guestName, api.BackupRestoreOptions{ID: o.ID, Place: o.Place, Origin: o.Origin})
	if err != nil {
		return work, err
	}
	release := rt.targets.downloads.hold(found.VM)
	defer release(nil)

	found = rt.targets.withCurrentName(found)
	view, op := found.view(), "test the backup of "+found.Spec.Name
	work = api.BackupProgress{Place: found.target.Name, Backup: &view}
	work.SnapshotProgress = api.SnapshotProgress{VM: found.Spec.Name, Snapshot: found.Name, Phase: api.BackupCopying, TotalBytes: found.Bytes}
	progress(work)
	if o.AllowUnencrypted {
		err = api.RequireAdmin(ctx, op+" on unencrypted storage")
	} else {
		err = rt.restorer.CheckEncryption(ctx, "test the backup of", snapshots.Arrival{Snapshot: found.Snapshot, IsClone: true})
	}
	if err != nil {
		return work, err
	}
	if err := rt.checkTestResources(found.Snapshot); err != nil && !o.Force {
		return work, api.Errorf(api.Conflict, "%s: %v", op, err).WithHint("Test it on another node, or when resources are free. --force tries anyway.")
	}
	readProgress := func(read int64) {
		update := work
		update.DoneBytes, update.Progress = read, float64(read)/float64(max(found.Bytes, 1))
		progress(update)
	}
	var took time.Duration
	failed, err := rt.targets.verifyInTarget(ctx, found, readProgress)
	if err == nil && failed == "" {
		var snap snapshot.Snapshot
		if snap, err = rt.targets.fetch(ctx, found, readProgress); err == nil {
			took, failed, err = rt.bootTestGuest(ctx, snap, o, func(s api.SnapshotProgress) { work.SnapshotProgress = s; progress(work) })
		}
	}
	if errors.Is(err, errNoBootSignal) && rt.lacksBootSignal(found.VM, o) {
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
	if err := rt.catalog.recordTest(result); err != nil {
		return work, err
	}
	severity, text := events.Info, fmt.Sprintf("the backup of %s from %s works: it answered %.1f s after its start",
		found.Spec.Name, localtime.Format(found.Time), took.Seconds())
	if failed != "" {
		severity, text = events.Warning, fmt.Sprintf("the backup of %s from %s does not work: %s",
			found.Spec.Name, localtime.Format(found.Time), failed)
	}
	rt.Journal.Record(severity, "backup-tested", found.Spec.Name, text, "uuid", found.VM)
	work.VM, work.Phase, work.Progress = found.Spec.Name, api.SnapshotDone, 1
	work.Trial = &api.RestoreTestResult{
		ID: result.ID, Place: found.target.Name, Made: api.Time{Time: result.Captured},
		Time: api.Time{Time: result.Time}, Seconds: took.Seconds(), Failed: failed,
	}
	return work, nil
}

// damagedPrefix starts the failure reason of a restore test that found damaged data in one target,
// as opposed to a guest that did not boot. isDamaged looks for it in stored results, so the text
// must not change.
const damagedPrefix = "it is damaged in "

func isDamaged(t *records.RestoreTest) bool { return strings.HasPrefix(t.Failed, damagedPrefix) }

// checkTestResources fails if this host lacks the memory or disk space to run the backup next to
// its guests.
func (rt *Tester) checkTestResources(snap snapshot.Snapshot) error {
	free, err := host.ProcAndSysFS{}.AvailableMemoryBytes()
	if err != nil {
		return err
	}
	if needs := int64(snap.Spec.ResourceRequirements().Memory) + rt.budget.ReservedBytes(); free < needs {
		return fmt.Errorf("it needs %v of memory, and %v are free", specs.Size(needs), specs.Size(free)/specs.MiB*specs.MiB)
	}
	left, total, err := disk.FileSystemSpace(rt.StateDir)
	if err != nil {
		return err
	}
	if needs := 2*snap.Bytes + snapshot.ReservedFreeBytes(total); left < needs { // the data is stored twice: as a local snapshot and as the test guest's disks
		return fmt.Errorf("it needs %v of disk space, and %v are free", specs.Size(needs)/specs.MiB*specs.MiB, specs.Size(left)/specs.MiB*specs.MiB)
	}
	return nil
}

// bootTestGuest boots a local snapshot as a guest without a network, waits until it is up, and
// removes it. failed describes why the backup does not work; an error means that the result is
// unknown.
func (rt *Tester) bootTestGuest(ctx context.Context, snap snapshot.Snapshot, o api.BackupTestOptions,
	progress func(api.SnapshotProgress),
) (took time.Duration, failed string, err error) {
	rt.testGuestMu.Lock()
	defer rt.testGuestMu.Unlock()
	name := testGuestPrefix + strings.ToLower(snap.ID[:min(shortIDLength, len(snap.ID))])
	id, err := rt.cloner.CreateFromLocal(ctx, snap.ID, name, o.Force, markAsTestGuest, progress)
	if err != nil {
		return 0, "", err
	}
	defer func() {
		ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), time.Minute) // do not block forever if the agent is stopping
		defer cancel()
		if failed := rt.remover.Remove(ctx, id, true); err == nil && failed != nil {
			err = fmt.Errorf("remove the test guest: %w", failed)
		}
	}()
	progress(api.SnapshotProgress{VM: snap.Spec.Name, Snapshot: snap.Name, Phase: api.SnapshotStarting})
	began := time.Now()
	if _, err := rt.power.Act(ctx, id, api.Start, api.LifecycleOptions{Force: o.Force}); err != nil {
		if ctx.Err() != nil {
			return 0, "", ctx.Err()
		}
		if api.AsError(err).Code != api.Failed { // the agent refused the start, for example for lack of memory, so the backup is not at fault
			return 0, "", err
		}
		return 0, oneLine(err), nil
	}
	g, err := rt.OwnedGuest(id)
	if err != nil {
		return 0, "", err
	}
	timeout := restoreTestTimeout
	if o.TimeoutSeconds > 0 {
		timeout = time.Duration(o.TimeoutSeconds * float64(time.Second))
	}
	marker := snapshots.LoginPrompt
	if o.Console != "" {
		marker = o.Console
	}
	for time.Since(began) < timeout {
		switch {
		case ctx.Err() != nil:
			return 0, "", ctx.Err()
		case snapshots.HasBooted(g, marker):
			return time.Since(began), "", nil
		case !g.IsRunning():
			return 0, "it stopped before it finished booting", nil
		}
		wait.Sleep(ctx, 200*time.Millisecond)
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
func (rt *Tester) lacksBootSignal(vm string, o api.BackupTestOptions) bool {
	g := rt.Guests.Get(vm)
	return o.Console == "" && g != nil && !snapshots.HasBooted(g, snapshots.LoginPrompt)
}

// markAsTestGuest turns a spec into that of a restore test's guest, which has no NICs, and is never failed over or restarted.
func markAsTestGuest(spec *specs.Spec) {
	spec.UUID = markAsTestUUID(uuid.New()).String()
	spec.Labels = nil // a selector must not match the test guest
	spec.NICs, spec.CPUs, spec.Autostart, spec.Recovery = nil, 1, false, specs.Recovery{}
	spec.Protection, spec.Restart = specs.Protection{Level: specs.ProtectNone}, specs.Restart{Policy: specs.RestartNever}
}

// IsTemporaryGuest reports whether a spec belongs to the guest of a restore test, a self-test or a recovery test.
func IsTemporaryGuest(s specs.Spec) bool {
	return isTestGuest(s) || s.IsSelftestGuest() || s.IsRecoveryTestGuest()
}

// isTestGuest reports whether a spec belongs to the temporary guest of a restore test; see
// markAsTestGuest. Only the UUID proves that, because a user may give a guest such a name
// and spec.
func isTestGuest(s specs.Spec) bool {
	id, named := strings.CutPrefix(s.Name, testGuestPrefix)
	parsed, err := uuid.Parse(s.UUID)
	return err == nil && parsed == markAsTestUUID(parsed) && named && len(id) == shortIDLength && len(s.NICs) == 0 && s.CPUs == 1 && !s.Autostart &&
		s.Protection.Level == specs.ProtectNone && s.Restart.Policy == specs.RestartNever
}

// markAsTestUUID replaces the last 48 bits of a random UUID with a checksum of the others. The mark is thus
// stored atomically with the guest, and a clone, which gets a new UUID, does not inherit it.
func markAsTestUUID(id uuid.UUID) uuid.UUID {
	sum := sha256.Sum256(append([]byte(testGuestPrefix), id[:10]...))
	copy(id[10:], sum[:])
	return id
}

// removeStaleTestGuests removes the guests of restore tests that a previous agent did not finish.
func (rt *Tester) removeStaleTestGuests(ctx context.Context) {
	if !rt.testGuestMu.TryLock() { // a test is running, and its guest is not stale
		return
	}
	defer rt.testGuestMu.Unlock()
	for _, g := range rt.Guests.List() {
		if !g.IsOwner() || !isTestGuest(g.Spec()) {
			continue
		}
		if err := rt.remover.Remove(ctx, g.ID, true); err != nil {
			rt.Log.Warn("cannot remove the guest of an interrupted restore test", "vm", g.Name(), "error", err)
		}
	}
}

const (
	// restoreTestInterval is the time between automatic tests of a guest's backups in one target.
	restoreTestInterval = 7 * 24 * time.Hour
	// restoreTestPollInterval is how often the scheduler checks for a due test.
	restoreTestPollInterval = 30 * time.Minute
)

// Run tests the newest backup of each of this node's guests in each target once a week, resources permitting, until ctx
// is cancelled. Soon after it starts, it removes the test guests that a previous agent has left.
func (rt *Tester) Run(ctx context.Context) {
	var jobs sync.WaitGroup
	defer waitForShutdown(&jobs)
	jobs.Go(func() { task.Every(ctx, restoreTestPollInterval, func() { rt.testNextDue(ctx, time.Now()) }) })
	if wait.Sleep(ctx, schedulerInterval) {
		rt.removeStaleTestGuests(ctx)
	}
	<-ctx.Done()
}

// testNextDue runs at most one due restore test.
func (rt *Tester) testNextDue(ctx context.Context, now time.Time) {
	rows, err := rt.catalog.guestStatuses("")
	if err != nil {
		rt.Log.Warn("cannot read which backups were tested", "error", err)
		return
	}
	due := dueForTest(rows, now)
	maps.DeleteFunc(rt.postponed, func(key string, _ time.Time) bool {
		return !slices.ContainsFunc(due, func(r records.BackupStatus) bool { return records.RestoreTestKey(r.VM, r.Target) == key })
	})
	for _, r := range due {
		g := rt.Guests.Get(r.VM)
		if g == nil || !g.IsOwner() || !snapshots.HasBooted(g, snapshots.LoginPrompt) { // without a login prompt or guest agent, a test could not detect the boot
			continue
		}
		job, done := rt.jobs.Track(ctx, "run a scheduled restore test", rt.Guests.NameOf(ha.GuestID(r.VM)))
		last, err := rt.TestBackup(job, r.VM, api.BackupTestOptions{Place: r.Target}, func(update api.BackupProgress) { api.ReportJobProgress(job, update) })
		api.ReportJobResult(job, last)
		api.ReportJobError(job, err)
		done()
		if err == nil || ctx.Err() != nil {
			return // at most one test per call
		}
		rt.notePostponed(r, g.Name(), now, err)
	}
}

// notePostponed reports each whole interval in which a due test could not run. A shorter delay is usual, as for a rotating disk.
func (rt *Tester) notePostponed(r records.BackupStatus, name string, now time.Time, why error) {
	rt.Log.Info("restore test postponed", "vm", name, "target", r.Target, "reason", why)
	key := records.RestoreTestKey(r.VM, r.Target)
	since, isKnown := rt.postponed[key]
	if isKnown && now.Sub(since) < restoreTestInterval {
		return
	}

	rt.postponed[key] = now
	if isKnown {
		text := fmt.Sprintf("the restore test of %s in target %s has been unable to run for a week: %s", name, r.Target, oneLine(why))
		rt.Journal.Record(events.Warning, "backup-untested", name, text, "uuid", r.VM)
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
