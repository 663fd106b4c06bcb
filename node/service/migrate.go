package service

import (
	"context"
	"errors"
	"fmt"
	"sync"
	"time"

	"vmctl/migrate"
	"vmctl/node/api"
	"vmctl/node/events"
	"vmctl/node/guest"
)

// Migrator migrates guests to the peer. A live migration copies memory by sending checkpoints, so a
// guest without checkpoints gets a higher protection level for the duration. The original level is
// saved in the guest's record, and whichever node owns the guest afterwards restores it, even after
// a crash.
type Migrator struct {
	Commands *GuestCommands

	capacityMu sync.Mutex // makes concurrent migrations check the destination's capacity one at a time

	mu     sync.Mutex
	active map[string]bool // UUIDs that this agent is migrating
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
	status    api.Migration // names the guest, source and destination; never changed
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
	if !m.begin(g.ID) {
		return initial, api.Errorf(api.Conflict, "migrate %s: it is already being migrated", g.Name())
	}
	defer m.end(g.ID)
	if err := options.Check(); err != nil {
		return initial, err
	}
	if needsFinalizing(g.State()) { // an earlier migration is not finalized yet
		if err := m.finalize(g); err != nil {
			return initial, err
		}
	}
	var warnings []string
	if options.To == m.Commands.Node {
		return initial, api.Errorf(api.Conflict, "migrate %s: it is on node %s already", g.Name(), options.To)
	} else if m.Commands.Members.IsGrown() {
		var err error
		if initial.To, warnings, err = m.prepareDestination(ctx, g, options); err != nil {
			return initial, prefixed("migrate "+g.Name(), err)
		}
		if initial.To != m.Commands.partnerOf(g.ID) { // a dry run has not changed the pair, which the other checks need
			initial.Phase, initial.Warnings = string(migrate.DryRunPassed), warnings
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
	status.Warnings = append(warnings, status.Warnings...)
	return job.apiStatus(status), migrationAPIError(err)
}

// prepareDestination returns the destination of a migration in a grown cluster. Except in a dry run, it
// makes that node the guest's partner. A protected guest goes to its replica, if it can.
func (m *Migrator) prepareDestination(ctx context.Context, g *guest.Guest, options api.MigrationOptions) (to string, warnings []string, _ error) {
	c := m.Commands
	c.SyncWithPeers(ctx)
	g.OpLock.Lock()
	defer g.OpLock.Unlock()
	partner, isProtected := c.partnerOf(g.ID), HasConfiguredProtection(g)
	if options.To == partner || options.To == "" && isProtected && c.CanSwitchOver(g) {
		return partner, nil, nil
	}
	r := c.requestFor(ctx, g, options.To)
	r.force = options.Force && options.To != ""
	choice, err := c.choosePartner(r, nil)
	if err != nil || choice.Host == partner {
		return partner, nil, err
	}
	if isProtected {
		warnings = append(warnings, fmt.Sprintf("node %s has no replica of %s, so the guest is unprotected while it is copied there", choice.Host, g.Name()))
	}
	if options.DryRun {
		return choice.Host, warnings, nil
	}
	r.only = choice.Host
	if _, err = c.changePartner(ctx, g, r, "it was migrated"); err != nil && options.To == "" && c.CanSwitchOver(g) { // as when etcd is unavailable
		return partner, nil, nil
	}
	return choice.Host, warnings, err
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

func machineOptions(o api.MigrationOptions, draining bool) migrate.Options {
	return migrate.Options{
		DryRun: o.DryRun, PostCopy: o.Mode == api.MovePostcopy, Pause: o.Mode == api.MoveStopped, Draining: draining,
		Timeout: secondsToDuration(o.TimeoutSeconds), Bandwidth: o.MaxBandwidth,
		PreCopyLimits: migrate.PreCopyLimits{Downtime: secondsToDuration(o.DowntimeSeconds), MaxDowntime: secondsToDuration(o.MaxDowntimeSeconds), MaxSlowdown: o.MaxSlowdown},
	}
}

func secondsToDuration(s float64) time.Duration { return time.Duration(s * float64(time.Second)) }

func (j *migrationJob) apiStatus(s migrate.Status) api.Migration {
	phases := []api.MigrationPhase{}
	for _, p := range s.Completed {
		phases = append(phases, api.MigrationPhase{Phase: string(p.Phase), Seconds: p.Took.Seconds()})
	}
	return api.Migration{
		VM: j.status.VM, From: j.status.From, To: j.status.To, Phase: string(s.Phase), Phases: phases, Warnings: s.Warnings,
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
