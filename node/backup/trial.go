package backup

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"os"
	"strings"
	"time"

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
	trialPrefix = "backup-test-"
	// shortIDLength is the number of characters of the backup ID that follow the prefix.
	trialID = 8
	// restoreTestTimeout is the default time that a test guest has to show that it booted.
	trialBound = 10 * time.Minute
	// loginPrompt is the console output that shows that a guest has booted.
	login = "login:"
)

// TestBackup implements api.BackupKeeper.
func (b *Backups) TestBackup(ctx context.Context, name string, o api.BackupTestOptions, tell func(api.BackupWork)) (work api.BackupWork, err error) {
	found, err := b.choose(ctx, name, api.BackupRestoreOptions{ID: o.ID, Place: o.Place, Origin: o.Origin})
	if err != nil {
		return work, err
	}
	view, what := found.view(), "test the backup of "+found.Spec.Name
	work = api.BackupWork{Place: found.place.Name, Backup: &view}
	work.SnapshotWork = api.SnapshotWork{VM: found.Spec.Name, Snapshot: found.Name, Phase: api.BackupCopying, TotalBytes: found.Bytes}
	tell(work)
	if err := b.hasRoom(found.Snapshot); err != nil && !o.Force {
		return work, api.Errorf(api.Conflict, "%s: %v", what, err).WithHint("Test it on the other node, or when there is room. --force tries it all the same.")
	}
	reads := func(read int64) {
		now := work
		now.DoneBytes, now.Progress = read, float64(read)/float64(max(found.Bytes, 1))
		tell(now)
	}
	var took time.Duration
	failed, err := readThere(ctx, b, found, reads)
	if err == nil && failed == "" {
		var one snapshot.Snapshot
		if one, err = b.fetch(ctx, found, reads); err == nil {
			took, failed, err = b.try(ctx, one, o, func(s api.SnapshotWork) { work.SnapshotWork = s; tell(work) })
		}
	}
	if errors.Is(err, errSilent) && isMute(b, found.VM, o) {
		return work, api.Errorf(api.Failed, "%s: %v. The guest itself shows neither, so nobody knows whether the backup works", what, err).
			WithHint("Say what the guest writes on its serial console when it is up: --console TEXT.")
	}
	if errors.Is(err, errSilent) {
		failed, err = err.Error(), nil
	}
	if err != nil {
		return work, explain(what, err)
	}
	trial := records.BackupTrial{VM: found.VM, Place: found.place.Name, ID: found.ID, Made: found.Time, Time: time.Now(), Took: took, Failed: failed}
	if err := b.Book.tried(trial); err != nil {
		return work, err
	}
	severity, text := events.Info, fmt.Sprintf("the backup of %s of %s works: it answered %.1f s after its start", found.Spec.Name, found.Time.Local().Format(time.DateTime), took.Seconds())
	if failed != "" {
		severity, text = events.Warning, fmt.Sprintf("the backup of %s of %s does not work: %s", found.Spec.Name, found.Time.Local().Format(time.DateTime), failed)
	}
	b.Commands.Journal.Record(severity, "backup-tested", found.Spec.Name, text)
	work.VM, work.Phase, work.Progress = found.Spec.Name, api.SnapshotDone, 1
	work.Trial = &api.BackupTrial{ID: trial.ID, Place: found.place.Name, Made: api.Time{Time: trial.Made}, Time: api.Time{Time: trial.Time}, Seconds: took.Seconds(), Failed: failed}
	return work, nil
}

// damagedPrefix starts the failure reason of a test that found damaged data. Such a failure says
// nothing about copies of the backup in other targets. The text is stored and compared, so it must
// not change.
const damagedThere = "it is damaged in place "

func isDamaged(t *records.BackupTrial) bool { return strings.HasPrefix(t.Failed, damagedThere) }

// verifyInTarget reads the entire backup from its target, because a local copy proves nothing about
// the target. failed describes any damage; an error means that the result is unknown.
func readThere(ctx context.Context, b *Backups, found there, tell func(read int64)) (failed string, err error) {
	end, err := b.turns.place(ctx, found.place.Name)
	if err != nil {
		return "", err
	}
	defer end()
	ctx, moves := whileMoving(ctx)
	defer moves(-1)
	_, err = found.shelf.ReadAll(ctx, found.Key, func(read int64) { moves(read); tell(read) })
	if ctx.Err() != nil {
		return "", context.Cause(ctx)
	}
	if !errors.Is(err, repository.ErrDamaged) || errors.Is(err, repository.ErrAway) {
		return "", err
	}
	if _, err := found.shelf.Get(ctx, found.Key); err != nil && !errors.Is(err, repository.ErrDamaged) { // pruned during the read
		return "", err
	}
	why, _, _ := strings.Cut(err.Error(), "\n")
	return fmt.Sprintf("%s%s, which `vmctl backup check %[2]s --read-data` may mend: %s", damagedThere, found.place.Name, why), nil
}

// checkTestResources fails if this host lacks the memory or disk space to run the backup next to
// its guests.
func (b *Backups) hasRoom(one snapshot.Snapshot) error {
	free, err := host.System{}.Available()
	if err != nil {
		return err
	}
	if needs := int64(one.Spec.ResourceUse().Memory) + b.Commands.Budget.Reserve(); free < needs {
		return fmt.Errorf("it needs %v of memory, and %v are free", vm.Size(needs), vm.Size(free)/vm.MiB*vm.MiB)
	}
	left, total, err := disk.Space(b.Commands.StateDir)
	if err != nil {
		return err
	}
	if needs := 2*one.Bytes + snapshot.Spare(total); left < needs { // once as a snapshot, once as disks
		return fmt.Errorf("it needs %v of disk space, and %v are free", vm.Size(needs)/vm.MiB*vm.MiB, vm.Size(left)/vm.MiB*vm.MiB)
	}
	return nil
}

// bootTestGuest boots a local snapshot as a guest without a network, waits until it is up, and
// removes it. failed describes why the backup does not work; an error means that the result is
// unknown.
func (b *Backups) try(ctx context.Context, one snapshot.Snapshot, o api.BackupTestOptions, tell func(api.SnapshotWork)) (took time.Duration, failed string, err error) {
	b.trials.Lock()
	defer b.trials.Unlock()
	uuid, err := b.Snapshots.Trial(ctx, one.ID, trialPrefix+strings.ToLower(one.ID[:min(trialID, len(one.ID))]), o.Force, tell)
	if err != nil {
		return 0, "", err
	}
	defer func() {
		ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), time.Minute) // do not block forever if the agent is stopping
		defer cancel()
		if failed := b.Commands.Remove(ctx, uuid, true); err == nil && failed != nil {
			err = fmt.Errorf("remove the guest of the test: %w", failed)
		}
	}()
	tell(api.SnapshotWork{VM: one.Spec.Name, Snapshot: one.Name, Phase: api.SnapshotStarting})
	began := time.Now()
	if _, err := b.Commands.Act(ctx, uuid, api.Start, api.Option{Force: o.Force}); err != nil {
		if ctx.Err() != nil {
			return 0, "", ctx.Err()
		}
		if api.AsError(err).Code != api.Failed { // a refused start says nothing about the backup
			return 0, "", err
		}
		return 0, oneLine(err), nil
	}
	g, err := b.Commands.Own(uuid)
	if err != nil {
		return 0, "", err
	}
	bound := trialBound
	if o.TimeoutSeconds > 0 {
		bound = time.Duration(o.TimeoutSeconds * float64(time.Second))
	}
	word := login
	if o.Console != "" {
		word = o.Console
	}
	for time.Since(began) < bound {
		switch {
		case ctx.Err() != nil:
			return 0, "", ctx.Err()
		case speaks(g, word):
			return time.Since(began), "", nil
		case !g.IsRunning():
			return 0, "it ended before its first word", nil
		}
		task.Pause(ctx, 200*time.Millisecond)
	}
	return 0, "", silence{bound, word}
}

// errNoBootSignal means that a test guest is running but has not shown that it booted.
var errSilent = errors.New("silent")

type silence struct {
	bound time.Duration
	word  string
}

func (s silence) Error() string {
	return fmt.Sprintf("within %v no guest agent answered, and there was no %q on its console", s.bound, s.word)
}

func (silence) Is(target error) bool { return target == errSilent }

// lacksBootSignal reports whether the original guest shows no boot signal either, in which case a
// silent backup may still work. Console text that the user specified is assumed to appear.
func isMute(b *Backups, vm string, o api.BackupTestOptions) bool {
	g := b.Commands.Guests.Get(vm)
	return o.Console == "" && g != nil && !speaks(g, login)
}

// hasBooted reports whether the guest agent responds or the serial console log contains marker.
func speaks(g *guest.Guest, word string) bool {
	if answers(g) {
		return true
	}
	console, err := os.ReadFile(g.Layout.SerialLog())
	return err == nil && bytes.Contains(console, []byte(word))
}

// hasGuestAgent reports whether the guest agent responds.
func answers(g *guest.Guest) bool {
	m := g.Now().Machine
	return m != nil && m.Clock != nil && m.Clock.Status().Answers
}

// isTestGuest reports whether a spec is one that Snapshots.CreateTestGuest produces. The name alone
// is not enough, because a user may give a guest such a name.
func isTrial(s vm.Spec) bool {
	id, named := strings.CutPrefix(s.Name, trialPrefix)
	return named && len(id) == trialID && len(s.NICs) == 0 && s.CPUs == 1 && !s.Autostart &&
		s.Protection.Level == vm.ProtectNone && s.Restart.Policy == vm.RestartNever
}

// removeStaleTestGuests removes the guests of restore tests that a previous agent did not finish.
func (b *Backups) sweep(ctx context.Context) {
	if !b.trials.TryLock() { // a test is running, and its guest is not stale
		return
	}
	defer b.trials.Unlock()
	for _, g := range b.Commands.Guests.List() {
		if !g.IsMine() || !isTrial(g.Spec()) {
			continue
		}
		if err := b.Commands.Remove(ctx, g.ID, true); err != nil {
			b.Commands.Log.Warn("cannot remove the guest of a test that was cut off", "vm", g.Name(), "error", err)
		}
	}
}

const (
	// restoreTestInterval is the time between automatic tests of a guest's backups in one target.
	trialEvery = 7 * 24 * time.Hour
	// restoreTestPollInterval is how often the scheduler checks for a due test.
	trialLook = 30 * time.Minute
)

// runRestoreTests tests the newest backup of each of this node's guests in each target once a week,
// resources permitting, until ctx is cancelled.
func (b *Backups) keepTrying(ctx context.Context) {
	task.Every(ctx, trialLook, func() { tryNext(ctx, b, time.Now()) })
}

// testNextDue runs at most one due restore test.
func tryNext(ctx context.Context, b *Backups, now time.Time) {
	rows, err := b.Book.guests("")
	if err != nil {
		b.Commands.Log.Warn("cannot read which backups were tested", "error", err)
		return
	}
	for _, r := range untried(rows, now) {
		g := b.Commands.Guests.Get(r.VM)
		if g == nil || !g.IsMine() || !speaks(g, login) { // the backup would show no boot signal either
			continue
		}
		_, err := b.TestBackup(ctx, r.VM, api.BackupTestOptions{Place: r.Place}, func(api.BackupWork) {})
		if err == nil || ctx.Err() != nil {
			return // one test per round
		}
		b.Commands.Log.Info("a backup is not tested for now", "vm", g.Name(), "place", r.Place, "reason", err)
	}
}

// dueForTest returns the status rows that have a backup but no restore test within
// restoreTestInterval.
func untried(rows []records.BackupGuest, now time.Time) (list []records.BackupGuest) {
	for _, r := range rows {
		if !r.Last.IsZero() && (r.Tried == nil || now.Sub(r.Tried.Time) >= trialEvery || isAhead(r.Tried.Time, now)) {
			list = append(list, r)
		}
	}
	return list
}
