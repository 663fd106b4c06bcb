package service

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"sync"
	"time"

	"vmctl/ha"
	"vmctl/migrate"
	"vmctl/node/api"
	"vmctl/node/events"
	"vmctl/node/guest"
	"vmctl/node/records"
	"vmctl/node/task"
	"vmctl/snapshot/checkpoint"
	"vmctl/vm"
)

// Migrator migrates guests to the peer. A guest without checkpoints gets them for the duration of a
// live migration. Its own protection level is stored in its record, so whichever node owns the
// guest afterwards restores that level, even after a crash.
type Migrator struct {
	Commands *Commands

	capacityMu sync.Mutex // serializes confirmCapacity

	mu     sync.Mutex
	active map[string]bool // UUIDs that this agent is migrating
}

const (
	requestTimeout            = 3 * time.Second        // for one request to the peer or the lease core
	migrationProgressInterval = 200 * time.Millisecond // between progress reports
	activationPollInterval    = 10 * time.Millisecond  // between checks that the guest runs on the peer
	peerSilenceTimeout        = 10 * time.Second       // of peer silence before a migration is aborted
	finalizeInterval          = 100 * time.Millisecond // between scans for migrations to finalize
)

// migrationJob is one migration in progress.
type migrationJob struct {
	*Migrator
	guest        *guest.Guest
	timeline     migrate.Timeline
	status       api.Migration
	progress     func(api.Migration)
	draining     bool                  // the node is being drained
	protector    *checkpoint.Protector // replicates the guest to the destination
	bytesBefore  uint64                // memory bytes replicated before the migration
	diskBytes    int64                 // bytes that the disks need on the destination
	pausedAt     time.Time             // when the guest was paused, if it is paused for the whole migration
	standbyError string                // see standbyFailure
	resumeAfter  bool                  // unpause afterwards, unless the user paused the guest meanwhile
}

// Migrate implements api.Migrator.
func (m *Migrator) Migrate(ctx context.Context, name string, options api.MigrationOptions, progress func(api.Migration)) (api.Migration, error) {
	g, err := m.Commands.ownGuest(name)
	if err != nil {
		return api.Migration{}, err
	}
	return m.migrateGuest(ctx, g, options, false, progress)
}

func (m *Migrator) migrateGuest(ctx context.Context, g *guest.Guest, options api.MigrationOptions, draining bool, progress func(api.Migration)) (api.Migration, error) {
	c := m.Commands
	other, _ := c.Members.Peer()
	job := &migrationJob{Migrator: m, guest: g, progress: progress, draining: draining, status: api.Migration{VM: g.Name(), From: c.Node, To: other.Name, Phases: []api.MigrationPhase{}}}
	if !m.begin(g.ID) {
		return job.status, api.Errorf(api.Conflict, "migrate %s: it is already being migrated", g.Name())
	}
	defer m.end(g.ID)
	if err := options.Check(); err != nil {
		return job.status, err
	}
	if needsFinalizing(g.State()) { // an earlier migration is not finalized yet
		if err := m.finalize(g); err != nil {
			return job.status, err
		}
	}
	job.enterPhase(migrate.PreMigration)
	if err := job.check(ctx, options); err != nil {
		return job.status, err
	}
	if options.DryRun {
		job.finish(api.MigrationChecked)
		return job.status, nil
	}
	job.setPace(&checkpoint.MigrationPace{Rate: options.MaxBandwidth})
	defer job.setPace(nil)
	run := job.runPreCopy
	switch {
	case !g.IsRunning():
		run = job.runOffline
	case options.Mode == api.MovePostcopy:
		run = job.runPostCopy
	}
	if err := run(ctx, options); err != nil {
		c.Journal.Record(events.Warning, "migration-failed", g.Name(), fmt.Sprintf("%s (in phase %s)", events.OneLine(api.AsError(err).Message), job.status.Phase))
		return job.status, err
	}
	job.finish(api.MigrationDone)
	c.Journal.Record(events.Info, "guest-migrated", g.Name(), job.summaryText())
	job.status.Warnings = append(job.status.Warnings, job.awaitReturned(ctx)...)
	return job.status, nil
}

func (m *Migrator) begin(id string) bool {
	m.mu.Lock()
	defer m.mu.Unlock()
	if m.active == nil {
		m.active = map[string]bool{}
	}
	free := !m.active[id]
	m.active[id] = true
	return free
}

func (m *Migrator) end(id string) {
	m.mu.Lock()
	defer m.mu.Unlock()
	delete(m.active, id)
}

func (m *Migrator) isMigrating(id string) bool {
	m.mu.Lock()
	defer m.mu.Unlock()
	return m.active[id]
}

func (j *migrationJob) enterPhase(phase migrate.Phase) {
	if phase == migrate.PreCopy || phase == migrate.Commitment {
		j.updatePaused()
	}
	j.timeline.Enter(phase, time.Now())
	j.reportPhase(string(phase))
}

// finish sets the final state of the migration. It sends no progress report, because the caller
// returns the result.
func (j *migrationJob) finish(result string) {
	j.timeline.End(time.Now())
	j.setPhase(result)
	if result == api.MigrationDone {
		j.status.Progress, j.status.RemainingSeconds, j.status.MemoryProgress = 1, 0, 1
	}
}

func (j *migrationJob) reportPhase(phase string) {
	j.setPhase(phase)
	j.progress(j.status)
}

func (j *migrationJob) setPhase(phase string) {
	j.status.Phase, j.status.Phases = phase, []api.MigrationPhase{}
	for _, s := range j.timeline.Completed() {
		j.status.Phases = append(j.status.Phases, api.MigrationPhase{Phase: string(s.Phase), Seconds: s.Took.Seconds()})
	}
}

// summaryText describes the completed migration for the event log.
func (j *migrationJob) summaryText() string {
	var parts []string
	total := time.Duration(0)
	for _, s := range j.timeline.Completed() {
		parts = append(parts, fmt.Sprintf("%s %.2f s", s.Phase, s.Took.Seconds()))
		total += s.Took
	}
	text := fmt.Sprintf("migrated %s to node %s in %.1f s", j.status.VM, j.status.To, total.Seconds())
	if j.status.DowntimeSeconds > 0 {
		text += fmt.Sprintf("; the downtime was %.2f s", j.status.DowntimeSeconds)
	}
	if j.status.SentBytes > 0 {
		text += fmt.Sprintf("; %.1f MB of its memory were sent", float64(j.status.SentBytes)/1e6)
	}
	if j.status.Rounds > 0 {
		text += fmt.Sprintf(" in %d rounds", j.status.Rounds)
	}
	return text + ": " + strings.Join(parts, ", ")
}

// migrationSpec returns the guest's spec during the migration, with checkpoints enabled.
func (j *migrationJob) migrationSpec() vm.Spec {
	spec := j.guest.Spec()
	if !spec.Protection.Resumes() {
		spec.Protection.Level = vm.ProtectResume
		spec = spec.Defaults(j.Commands.Host)
	}
	return spec
}

// divergedAtRisk describes the destination's diverged blocks that hold acknowledged writes and that
// a migration would make inexact.
func divergedAtRisk(guest, destination string, diverged []records.DivergedDisks) (problems []string) {
	for _, k := range diverged {
		if k.Blocks && !k.Inexact && !k.Whole {
			problems = append(problems, fmt.Sprintf("node %s holds the only copy of some acknowledged writes, and can export them exactly only while it has the replica: "+
				"run `vmctl vm diverged %s --export %d --to DIR` there, then migrate with --force", destination, guest, k.Epoch))
		}
	}
	return problems
}

// check runs the pre-migration checks. It reports together all the problems that would keep the
// guest from running on the destination.
func (j *migrationJob) check(ctx context.Context, options api.MigrationOptions) error {
	c, name, now := j.Commands, j.guest.Name(), j.guest.State()
	if j.status.To == "" {
		return api.Errorf(api.Conflict, "migrate %s: node %s has no peer", name, c.Node).WithHint("See `vmctl cluster join --help`.")
	}
	if !now.IsRunning() && (now.MayBeStarting() || now.ShouldRun()) {
		return errStillStarting(j.guest)
	}
	if restore := now.PendingRestore(); restore != nil && !now.IsRunning() { // the new epoch would invalidate the restore
		return api.Errorf(api.Conflict, "migrate %s: the restore of snapshot %s is not complete", name, restore.Name).WithHint("Complete it with `vmctl vm start %s`.", name)
	}
	if err := refuseIfStreaming("migrate", j.guest); err != nil {
		return err
	}
	var problems []string
	exchangeCtx, cancel := context.WithTimeout(ctx, requestTimeout)
	defer cancel()
	if err := c.Exchange.Sync(exchangeCtx); err != nil {
		return api.Errorf(api.Unreachable, "migrate %s: node %s does not answer: %v", name, j.status.To, err)
	}
	if err := c.Peer.CheckAcceptsGuests(); err != nil {
		problems = append(problems, err.Error())
	}
	peerInfo, _ := c.Exchange.PeerInfo()
	if !peerInfo.Moves {
		if flags := requiredFlags(options, j.guest.Spec().Protection, now.IsRunning()); flags != "" {
			problems = append(problems, fmt.Sprintf("node %s runs an older vmctl: upgrade it first, or use %s", j.status.To, flags))
		}
	}
	if missing := peerInfo.Lacks[j.guest.ID]; missing != "" {
		problems = append(problems, fmt.Sprintf("node %s is missing prerequisites: %s", j.status.To, missing))
	}
	if problem := j.checkDiskSpace(ctx, peerInfo.Room); problem != "" {
		problems = append(problems, problem)
	}
	if _, diverged := c.Peer.DivergedDisks(j.guest.ID); !options.Force && !j.draining {
		problems = append(problems, divergedAtRisk(name, j.status.To, diverged)...)
	}
	if now.IsRunning() {
		if slices.ContainsFunc(j.guest.Spec().NICs, func(n vm.NIC) bool { return n.Type == vm.NICUser }) {
			j.status.Warnings = append(j.status.Warnings, fmt.Sprintf("connections of %s through --nic user do not survive the migration: they use the address of node %s", name, c.Node))
		}
		compat := now.CompatCheck
		if options.DryRun && compat.State == api.TrialUnknown { // otherwise it is checked during pre-copy
			var err error
			if compat, err = j.guest.Primary.CheckCompat(ctx); err != nil {
				j.status.Warnings = append(j.status.Warnings, fmt.Sprintf("it is not known whether the QEMU of node %s can load its state: %v", j.status.To, err))
			}
		}
		if compat.State == api.TrialRefused {
			problems = append(problems, compat.Why())
		}
		warnings, err := c.admitForFailover("migrate", j.migrationSpec(), options.Force)
		if err != nil {
			problems = append(problems, api.AsError(err).Message)
		}
		j.status.Warnings = append(j.status.Warnings, warnings...)
	}
	if len(problems) > 0 {
		return api.Errorf(api.Conflict, "migrate %s: it could not run on node %s:\n  %s", name, j.status.To, strings.Join(problems, "\n  "))
	}
	return nil
}

// requiredFlags returns the flags needed to migrate to a node that predates migration support, or
// "" if none are missing. Such a node never finalizes a migration, so the guest stays as it
// arrives.
func requiredFlags(options api.MigrationOptions, protection vm.Protection, runs bool) string {
	var flags []string
	if runs && (options.Mode == api.MoveStopped || options.Mode == api.MovePostcopy) {
		flags = append(flags, "--mode "+api.MovePrecopy)
	}
	if !options.Protect && !protection.Resumes() {
		flags = append(flags, "--protect")
	}
	return strings.Join(flags, " ")
}

// runPreCopy performs a pre-copy migration. Until the destination owns the guest, any failure
// leaves the guest running here.
func (j *migrationJob) runPreCopy(ctx context.Context, options api.MigrationOptions) error {
	j.enterPhase(migrate.Reservation)
	if err := j.reserve(ctx, options.Protect); err != nil {
		return err
	}
	if err := j.confirmCapacity(ctx, options.Force); err != nil {
		return j.abort(err)
	}
	j.guest.Primary.Pacer.Change(func(p *checkpoint.MigrationPace) { p.Interval = roundInterval })
	if err := j.preCopy(ctx, options); err != nil {
		return j.abort(err)
	}
	j.enterPhase(migrate.StopAndCopy)
	runs := make(chan error, 1)
	var resumedAt time.Time // written before the send on runs
	err := j.guest.SwitchOverWithProgress(ctx, func(phase migrate.Phase) {
		j.enterPhase(phase)
		if phase == migrate.Activation { // do not wait for the local QEMU to exit
			go func() {
				err := j.awaitRunning(context.WithoutCancel(ctx))
				resumedAt = time.Now()
				runs <- err
			}()
		}
	})
	j.countSent()
	switch {
	case j.timeline.Phase() == migrate.Activation:
	case j.guest.IsOwner(), j.guest.State().Removed:
		return j.abort(err)
	default: // ownership moved, but was not confirmed in time
		runs <- j.awaitRunning(context.WithoutCancel(ctx))
	}
	if err != nil {
		j.guest.Log.Warn("the guest was migrated, but the switchover reported an error", "error", err)
	}
	if err := <-runs; err != nil {
		return err
	}
	pausedAt := j.pausedAt
	if pausedAt.IsZero() {
		pausedAt = j.protector.Last().Time
	}
	if !resumedAt.IsZero() && !j.draining && !j.status.Paused {
		j.status.DowntimeSeconds = resumedAt.Sub(pausedAt).Seconds()
	}
	return nil
}

// abort restores the guest's original protection and returns an error that describes the guest's
// state.
func (j *migrationJob) abort(err error) error {
	g := j.guest
	if finalizeErr := j.finalize(g); finalizeErr != nil { // also waits for a concurrent removal
		g.Log.Warn("cannot restore the guest's protection level yet after the failed migration", "error", finalizeErr)
	}
	if g.State().Removed {
		return j.errRemoved()
	}
	if errors.Is(err, context.Canceled) {
		err = errors.New("the migration was cancelled")
	}
	text, hint := j.describeAftermath()
	failure := api.Errorf(api.Failed, "migrate %s: it stays on node %s: %v%s", g.Name(), j.Commands.Node, err, text)
	failure.Hint = hint
	return failure
}

func (j *migrationJob) errRemoved() error {
	return api.Errorf(api.Conflict, "migrate %s: it was removed during the migration", j.status.VM)
}

// reserve records the migration and enables checkpoints, which makes the destination reserve space
// for the guest.
func (j *migrationJob) reserve(ctx context.Context, keepProtection bool) error {
	g := j.guest
	g.OpLock.Lock()
	defer g.OpLock.Unlock()
	now, spec := g.State(), j.migrationSpec()
	if now.Removed {
		return j.errRemoved()
	}
	if now.Record.Move != nil {
		return api.Errorf(api.Conflict, "migrate %s: an earlier migration is being finalized", g.Name()).WithHint("Try again in a moment.")
	}
	if err := refuseIfDisksBusy("migrate", g); err != nil {
		return err
	}
	finalProtection := now.Record.Spec.Protection
	if keepProtection {
		finalProtection = spec.Protection
	}
	return j.setProtection(ctx, g, func(r *records.Guest) {
		r.Spec, r.Single, r.Move = spec, false, j.record(finalProtection)
	}, spec.Protection.Level)
}

// record returns the migration record. The destination reserves space for the guest as long as that
// record exists.
func (j *migrationJob) record(finalProtection vm.Protection) *records.Migration {
	return &records.Migration{From: j.Commands.Node, Protection: finalProtection, Away: j.draining, Takes: j.diskBytes}
}

// confirmCapacity checks that the destination can honour the reservation. Either node may have made
// other reservations since the pre-migration check, and by now both nodes know of them all. A guest
// that does not fit releases its reservation before the next guest is checked.
func (j *migrationJob) confirmCapacity(ctx context.Context, force bool) error {
	j.capacityMu.Lock()
	defer j.capacityMu.Unlock()
	err := j.checkCapacity(ctx, force)
	if err != nil {
		if finalizeErr := j.finalize(j.guest); finalizeErr != nil {
			j.guest.Log.Warn("cannot release the guest's reservation on the destination yet", "error", finalizeErr)
		}
	}
	return err
}

func (j *migrationJob) checkCapacity(ctx context.Context, force bool) error {
	ctx, cancel := context.WithTimeout(ctx, requestTimeout)
	defer cancel()
	if err := j.Commands.Exchange.Sync(ctx); err != nil {
		return fmt.Errorf("node %s does not answer: %w", j.status.To, err)
	}
	if peerInfo, _ := j.Commands.Exchange.PeerInfo(); peerInfo.Short > 0 && j.diskBytes > 0 {
		return fmt.Errorf("its disks need %v, but node %s has reserved its free space for other guests and is short by %v", vm.Size(j.diskBytes), j.status.To, vm.Size(peerInfo.Short))
	}
	if !j.guest.IsRunning() {
		return nil
	}
	if _, err := j.Commands.AdmissionState().CheckFailoverCapacity("migrate", j.migrationSpec(), force); err != nil {
		return errors.New(migrationFailureReason(j.status.VM, j.Commands.Node, err))
	}
	return nil
}

// setProtection passes the protection level to the lease core, then applies change to the guest's
// record.
func (m *Migrator) setProtection(ctx context.Context, g *guest.Guest, change func(*records.Guest), level string) error {
	if g.Spec().Protection.Level != level {
		err := g.Request(ctx, func(id uint64, guest ha.GuestID) ha.Event {
			return ha.SetLevel{ID: id, Guest: guest, Level: ha.Level(level)}
		})
		if err != nil {
			return err
		}
	}
	return g.UpdateRecord(change)
}

// awaitRunning waits until the destination reports that the guest runs.
func (j *migrationJob) awaitRunning(ctx context.Context) error {
	if j.draining {
		return nil
	}
	ctx, cancel := context.WithTimeout(ctx, guest.StartTimeout)
	defer cancel()
	peer := j.Commands.PeerClient()
	defer peer.Close()
	for {
		v, err := peer.VM(ctx, j.guest.Name())
		if err == nil && v.Owner == v.Node && (v.State == string(vm.StateRunning) || v.State == string(vm.StatePaused) && !j.resumeAfter) {
			if v.Booted {
				return api.Errorf(api.Failed, "migrate %s: node %s could not resume it and has booted it from its disks, so it has lost its memory", j.guest.Name(), j.status.To).
					WithHint("`vmctl events --vm %s` has the reason.", j.guest.Name())
			}
			return nil
		}
		if j.guest.State().Removed {
			return j.errRemoved()
		}
		if task.Sleep(ctx, activationPollInterval); ctx.Err() != nil {
			return api.Errorf(api.Failed, "migrate %s: node %s owns it now, but has not reported it as running", j.guest.Name(), j.status.To).
				WithHint("See `vmctl vm show %s`.", j.guest.Name())
		}
	}
}
