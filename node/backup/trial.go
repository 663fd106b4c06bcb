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
	// trialPrefix begins the names of guests that are made to see whether a backup works.
	trialPrefix = "backup-test-"
	// trialID is how much of the backup's ID follows.
	trialID = 8
	// trialBound is how long such a guest has for its first word.
	trialBound = 10 * time.Minute
	// login is what a guest writes on its console when it has booted.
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

// damagedThere begins the reason of a test that says nothing of the same backup in other places.
const damagedThere = "it is damaged in place "

func isDamaged(t *records.BackupTrial) bool { return strings.HasPrefix(t.Failed, damagedThere) }

// readThere reads all of a backup in its place: what this host has of it proves nothing. failed says
// why it is not whole; an error, why that is not known.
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
	if _, err := found.shelf.Get(ctx, found.Key); err != nil && !errors.Is(err, repository.ErrDamaged) { // pruned meanwhile
		return "", err
	}
	why, _, _ := strings.Cut(err.Error(), "\n")
	return fmt.Sprintf("%s%s, which `vmctl backup check %[2]s --read-data` may mend: %s", damagedThere, found.place.Name, why), nil
}

// hasRoom says why a backup cannot be started beside the guests of this host.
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
	if needs := 2*one.Bytes + snapshot.Spare(total); left < needs { // as a snapshot, and as disks
		return fmt.Errorf("it needs %v of disk space, and %v are free", vm.Size(needs)/vm.MiB*vm.MiB, vm.Size(left)/vm.MiB*vm.MiB)
	}
	return nil
}

// try starts a snapshot of this host as a guest without a network, waits for its first word, and
// removes it. failed says why it does not work; an error, why that is not known.
func (b *Backups) try(ctx context.Context, one snapshot.Snapshot, o api.BackupTestOptions, tell func(api.SnapshotWork)) (took time.Duration, failed string, err error) {
	b.trials.Lock()
	defer b.trials.Unlock()
	uuid, err := b.Snapshots.Trial(ctx, one.ID, trialPrefix+strings.ToLower(one.ID[:min(trialID, len(one.ID))]), o.Force, tell)
	if err != nil {
		return 0, "", err
	}
	defer func() {
		ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), time.Minute) // an agent that ends answers nobody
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
		if api.AsError(err).Code != api.Failed { // it was refused, which says nothing of the backup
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

// errSilent: the guest of a test runs, and has not said that it is up.
var errSilent = errors.New("silent")

type silence struct {
	bound time.Duration
	word  string
}

func (s silence) Error() string {
	return fmt.Sprintf("within %v no guest agent answered, and there was no %q on its console", s.bound, s.word)
}

func (silence) Is(target error) bool { return target == errSilent }

// isMute says whether the guest of a backup does not show either that it is up, so that a backup of it that
// is silent may work. Words that its user gives are known to come.
func isMute(b *Backups, vm string, o api.BackupTestOptions) bool {
	g := b.Commands.Guests.Get(vm)
	return o.Console == "" && g != nil && !speaks(g, login)
}

// speaks says whether a guest is up: its agent answers, or it has written a word on its console.
func speaks(g *guest.Guest, word string) bool {
	if answers(g) {
		return true
	}
	console, err := os.ReadFile(g.Layout.SerialLog())
	return err == nil && bytes.Contains(console, []byte(word))
}

// answers says whether the agent in a guest does.
func answers(g *guest.Guest) bool {
	m := g.Now().Machine
	return m != nil && m.Clock != nil && m.Clock.Status().Answers
}

// isTrial says whether a guest was made to see whether a backup works: it is as
// snapshots.Trial makes one. A user may give such a name to a guest of his own.
func isTrial(s vm.Spec) bool {
	id, named := strings.CutPrefix(s.Name, trialPrefix)
	return named && len(id) == trialID && len(s.NICs) == 0 && s.CPUs == 1 && !s.Autostart &&
		s.Protection.Level == vm.ProtectNone && s.Restart.Policy == vm.RestartNever
}

// sweep removes what a test has left that an earlier agent was in the middle of.
func (b *Backups) sweep(ctx context.Context) {
	if !b.trials.TryLock() { // what there is, is this agent's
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
	// trialEvery is the time between two tests of a guest's backups in a place.
	trialEvery = 7 * 24 * time.Hour
	// trialLook is how often it is looked for one that is due.
	trialLook = 30 * time.Minute
)

// keepTrying tests the newest backup that each place has of each guest of this node once a week, where
// there is room, until ctx ends.
func (b *Backups) keepTrying(ctx context.Context) {
	task.Every(ctx, trialLook, func() { tryNext(ctx, b, time.Now()) })
}

// tryNext tests one backup that is due.
func tryNext(ctx context.Context, b *Backups, now time.Time) {
	rows, err := b.Book.guests("")
	if err != nil {
		b.Commands.Log.Warn("cannot read which backups were tested", "error", err)
		return
	}
	for _, r := range untried(rows, now) {
		g := b.Commands.Guests.Get(r.VM)
		if g == nil || !g.IsMine() || !speaks(g, login) { // nor would the backup say that it is up
			continue
		}
		_, err := b.TestBackup(ctx, r.VM, api.BackupTestOptions{Place: r.Place}, func(api.BackupWork) {})
		if err == nil || ctx.Err() != nil {
			return // one at a time
		}
		b.Commands.Log.Info("a backup is not tested for now", "vm", g.Name(), "place", r.Place, "reason", err)
	}
}

// untried are the guests and places that have backups, of which none was tested for a week.
func untried(rows []records.BackupGuest, now time.Time) (list []records.BackupGuest) {
	for _, r := range rows {
		if !r.Last.IsZero() && (r.Tried == nil || now.Sub(r.Tried.Time) >= trialEvery || isAhead(r.Tried.Time, now)) {
			list = append(list, r)
		}
	}
	return list
}
