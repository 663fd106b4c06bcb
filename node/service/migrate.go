package service

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"sync"
	"time"

	"vmctl/migrate"
	"vmctl/node/api"
	"vmctl/node/events"
	"vmctl/node/guest"
	"vmctl/node/replication/mirror"
)

// Migrator migrates guests to the peer. A live migration copies memory by sending checkpoints, so a
// guest without checkpoints gets a higher protection level for the duration. The original level is
// saved in the guest's record, and whichever node owns the guest afterwards restores it, even after
// a crash.
type Migrator struct {
	Commands *GuestCommands

	capacityMu sync.Mutex // makes concurrent migrations check the destination's capacity one at a time
}

const (
	requestTimeout       = 3 * time.Second        // limits one request to the peer or the lease core
	finalizeInterval     = 100 * time.Millisecond // time between scans for ended migrations that need cleanup
	evacuatePollInterval = 200 * time.Millisecond // how often a node drain checks whether a guest's migration has ended
)

// migrationJob is this node's side of one migration. Package migrate decides the order of the
// steps, and migrationJob implements that package's interfaces to carry them out.
type migrationJob struct {
	*Migrator
	guest     *guest.Guest
	options   api.MigrationOptions
	draining  bool          // the node is being drained
	status    api.Migration // the guest, source and destination, and the outcome of the seeding; never changed
	progress  func(api.Migration)
	diskBytes int64 // bytes that the disks need on the destination
}

// Migrate migrates a guest to the peer or, in a dry run, only checks that the guest can be
// migrated.
func (m *Migrator) Migrate(ctx context.Context, guestName string, options api.MigrationOptions, progress func(api.Migration)) (api.Migration, error) {
	g, err := m.Commands.OwnedGuest(guestName)
	if err != nil {
		return api.Migration{}, err
	}
	return m.migrateGuest(ctx, g, options, false, progress)
}

func (m *Migrator) migrateGuest(ctx context.Context, g *guest.Guest, options api.MigrationOptions, draining bool, progress func(api.Migration)) (api.Migration, error) {
	initial := api.Migration{VM: g.Name(), From: m.Commands.Node, To: m.Commands.Members.PartnerOf(g.ID), Phases: []api.MigrationPhase{}}
	if _, active := m.Commands.migrating.LoadOrStore(g.ID, true); active {
		return initial, api.Errorf(api.Conflict, "migrate %s: it is already being migrated", g.Name())
	}
	defer m.Commands.migrating.Delete(g.ID)
	if err := options.Check(); err != nil {
		return initial, err
	}
	if needsFinalizing(g.State()) { // an earlier migration is not finalized yet
		if err := m.finalize(g); err != nil {
			return initial, err
		}
	}
	if err := g.KeepRemovedDisksIfIdle(ctx); err != nil {
		return initial, prefixed("migrate "+g.Name(), err)
	}
	if options.To == m.Commands.Node {
		return initial, api.Errorf(api.Conflict, "migrate %s: it is on node %s already", g.Name(), options.To)
	} else if m.Commands.Members.IsGrown() {
		if err := m.prepareDestination(ctx, g, options, &initial, progress); err != nil {
			return initial, prefixed("migrate "+g.Name(), err)
		}
		if initial.To != m.Commands.partnerOf(g.ID) { // a dry run has not changed the pair, which the other checks need
			initial.Phase = string(migrate.DryRunPassed)
			return initial, nil
		}
	} else if options.To != "" && options.To != initial.To {
		return initial, api.Errorf(api.NotFound, "migrate %s: no other node is named %.70q", g.Name(), options.To).WithHint("`vmctl cluster status` lists them.")
	}
	job := &migrationJob{Migrator: m, guest: g, options: options, draining: draining, status: initial, progress: progress}
	status, err := migrate.Run(ctx, migrate.Migration{
		Guest: initial.VM, From: initial.From, To: initial.To, Options: machineOptions(options, draining), StartTimeout: guest.StartTimeout,
		Source: job, Reserver: job, Throttler: job, PreCopy: job, PostCopy: job, Offline: job, Destination: job, Observer: job,
		Log: g.Log, CapacityLock: &m.capacityMu,
	})
	return job.apiStatus(status), migrationAPIError(err)
}

// prepareDestination sets status.To to the destination of a migration in a grown cluster. Except in a
// dry run, it makes that node the guest's partner. A protected guest goes to its replica, if it can.
func (m *Migrator) prepareDestination(ctx context.Context, g *guest.Guest, options api.MigrationOptions, status *api.Migration, progress func(api.Migration)) error {
	c := m.Commands
	c.SyncWithPeers(ctx)
	g.Primary.CancelBackgroundResync()
	if !options.DryRun { // wait for a change of pair that began before the migration; later ones are refused
		g.OpLock.Lock()
		g.OpLock.Unlock() //lint:ignore SA2001 the lock is only awaited
	}
	partner, isProtected := c.partnerOf(g.ID), HasConfiguredProtection(g)
	if status.To = partner; options.To == partner || options.To == "" && isProtected && c.CanSwitchOver(g) {
		return nil
	}
	r := c.requestFor(ctx, g, options.To)
	r.force, r.isMigration = options.Force && options.To != "", true
	choice, err := c.choosePartner(r, nil)
	if err != nil || choice.Host == partner {
		return err
	}
	isSeeded := needsSeed(g.State())
	if status.To, r.only = choice.Host, choice.Host; isProtected && g.IsRunning() {
		status.Warnings = []string{fmt.Sprintf("node %s has no replica of %s; at the end of the copy, the guest is unprotected %s", choice.Host, g.Name(), unprotectedUntil(g.Spec(), true))}
		if !isSeeded {
			status.Warnings = []string{fmt.Sprintf("node %s has no replica of %s, so the guest is unprotected while it is copied there", choice.Host, g.Name())}
		}
	}
	if options.DryRun {
		return nil
	}
	if isSeeded {
		if err := refuseIfDisksBusy("move the replica of", g); err != nil {
			return err
		}
		if err := m.seedDestination(ctx, g, options, status, progress); err != nil {
			return err
		}
		r = r.afterSeed(choice.Host)
	}
	g.OpLock.Lock()
	defer g.OpLock.Unlock()
	if _, err = c.changePartner(ctx, g, r, "it was migrated"); err != nil && options.To == "" && c.CanSwitchOver(g) { // as when etcd is unavailable
		status.To, status.Warnings = partner, nil
		return nil
	}
	return err
}

// phaseSeeding names the time that a migration spends before its change of pair.
const phaseSeeding = "seeding"

// seedDestination copies the guest's disks to status.To. Clients see that as a part of the pre-copy phase.
func (m *Migrator) seedDestination(ctx context.Context, g *guest.Guest, options api.MigrationOptions, status *api.Migration, progress func(api.Migration)) error {
	if timeout := secondsToDuration(options.TimeoutSeconds); timeout > 0 {
		var cancel context.CancelFunc
		ctx, cancel = context.WithTimeoutCause(ctx, timeout, fmt.Errorf("it took longer than the timeout of %v", timeout))
		defer cancel()
	}
	began, update := time.Now(), *status
	update.Phase = string(migrate.PreCopy)
	err := m.Commands.seedPartner(ctx, g, status.To, options.MaxBandwidth, func(now mirror.State) {
		update.Progress, update.RemainingSeconds = min(now.ResyncProgress(), 0.99), now.ResyncTimeLeft(time.Now()).Seconds()
		progress(update)
	})
	status.Phases = []api.MigrationPhase{{Phase: phaseSeeding, Seconds: time.Since(began).Seconds()}}
	return err
}

// isMigrating reports whether this agent is migrating the guest with that UUID.
func (c *GuestCommands) isMigrating(id string) bool {
	_, active := c.migrating.Load(id)
	return active
}

func machineOptions(o api.MigrationOptions, draining bool) migrate.Options {
	return migrate.Options{
		DryRun: o.DryRun, PostCopy: o.Mode == api.MovePostcopy, Pause: o.Mode == api.MoveStopped, Draining: draining,
		Timeout: secondsToDuration(o.TimeoutSeconds), Bandwidth: o.MaxBandwidth,
		PreCopyLimits: migrate.PreCopyLimits{Downtime: secondsToDuration(o.DowntimeSeconds), MaxDowntime: secondsToDuration(o.MaxDowntimeSeconds), MaxSlowdown: o.MaxSlowdown},
	}
}

func secondsToDuration(s float64) time.Duration { return time.Duration(s * float64(time.Second)) }

func (j *migrationJob) apiStatus(s migrate.Status) api.Migration {
	phases := append([]api.MigrationPhase{}, j.status.Phases...)
	for _, p := range s.Completed {
		phases = append(phases, api.MigrationPhase{Phase: string(p.Phase), Seconds: p.Took.Seconds()})
	}
	return api.Migration{
		VM: j.status.VM, From: j.status.From, To: j.status.To, Phase: string(s.Phase), Phases: phases, Warnings: slices.Concat(j.status.Warnings, s.Warnings),
		Stopped: s.Offline, Paused: s.Paused,
		Progress: s.Disks.Fraction, RemainingSeconds: s.Disks.RemainingSeconds, MemoryProgress: s.MemoryFractionCopied, SentBytes: s.SentBytes,
		Rounds: s.Rounds, WrittenPerSecond: s.DirtyRate, LinkPerSecond: s.LinkRate, Slowdown: s.Slowdown,
		ExpectedDowntimeSeconds: s.ExpectedDowntime.Seconds(), DowntimeSeconds: s.Downtime.Seconds(),
	}
}

// migrationAPIError gives a *migrate.Error its API code. It returns any other error unchanged.
func migrationAPIError(err error) error {
	var failure *migrate.Error
	if !errors.As(err, &failure) {
		return err
	}
	code := api.Failed
	switch failure.Outcome {
	case migrate.Removed:
		code = api.Conflict
	case migrate.MemoryUnconfirmed:
		code = api.Unreachable
	}
	return &api.Error{Code: code, Message: failure.Message, Hint: failure.Hint}
}

// Progress sends the migration's status to the API client. It implements migrate.Observer.
func (j *migrationJob) Progress(s migrate.Status) { j.progress(j.apiStatus(s)) }

// Failed implements migrate.Observer.
func (j *migrationJob) Failed(s migrate.Status, err error) {
	j.Commands.Journal.Record(events.Warning, "migration-failed", j.guest.Name(), fmt.Sprintf("%s (in phase %s)", events.JoinLines(api.AsError(err).Message), s.Phase))
}

// Completed implements migrate.Observer.
func (j *migrationJob) Completed(s migrate.Status) {
	j.Commands.Journal.Record(events.Info, "guest-migrated", j.guest.Name(), s.Summary(j.status.VM, j.status.To))
}
