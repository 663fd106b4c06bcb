package migration

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"golang.org/x/sync/errgroup"

	"vmctl/migrate"
	"vmctl/node/api"
	"vmctl/node/cluster"
	"vmctl/node/events"
	"vmctl/node/guest"
	"vmctl/node/operation"
	"vmctl/node/peerapi"
	"vmctl/node/service"
	"vmctl/node/service/capacity"
	"vmctl/node/service/topology"
	"vmctl/node/service/uplinks"
	"vmctl/node/state"
	"vmctl/node/task"
	"vmctl/vm"
	"vmctl/vm/wait"
)

// Drainer takes this node out of service, for maintenance or for a shutdown.
type Drainer struct {
	service.Base
	capacity        *capacity.Service
	uplinks         *uplinks.Advisor
	topology        *topology.Service
	migrator        *Migrator
	shutdownTimeout time.Duration // 0 means that only the single steps have limits
	serviceManager  StopTimeoutExtender

	drain         drainProgress
	shutdownMu    task.Mutex // held during a drain for shutdown
	hasShutDown   bool       // such a drain has ended; belongs to shutdownMu
	maintenanceMu task.Mutex // held during a drain for maintenance
	shutdownOnce  sync.Once
	shutdownDone  chan struct{}

	// These fields are for the shutdown of the cluster.
	isHeld        atomic.Bool
	heldByPeer    chan api.ShutdownStepRequest
	stoppedGuests *api.ShutDownNode // nil until that step has ended; belongs to shutdownMu
}

// NewDrainer returns a Drainer.
func NewDrainer(base service.Base, capacity *capacity.Service, uplinks *uplinks.Advisor, topology *topology.Service, migrator *Migrator,
	shutdownTimeout time.Duration, serviceManager StopTimeoutExtender,
) *Drainer {
	return &Drainer{
		Base: base, capacity: capacity, uplinks: uplinks, topology: topology, migrator: migrator, shutdownTimeout: shutdownTimeout,
		serviceManager: serviceManager, shutdownDone: make(chan struct{}), heldByPeer: make(chan api.ShutdownStepRequest, 1),
	}
}

// Timing of the wait for migrated guests to start on their new owners.
const (
	arrivalTimeout      = 30 * time.Second
	arrivalPollInterval = 100 * time.Millisecond
)

// waitForMigratedGuests waits until the named guests run on their new owners. It returns the state of each
// guest that is not running by then, and the guests that were booted.
func (d *Drainer) waitForMigratedGuests(ctx context.Context, names []string) (states map[string]string, rebooted []string) {
	if len(names) == 0 {
		return nil, nil
	}
	ctx, cancel := context.WithTimeout(ctx, arrivalTimeout)
	defer cancel()
	peers := map[string]*api.Client{}
	defer func() {
		for _, peer := range peers {
			peer.Close()
		}
	}()
	states = pollMigratedGuests(ctx, names, func(ctx context.Context, name string) (api.VM, error) {
		g, err := d.Guests.Lookup(name)
		if err != nil {
			return api.VM{}, err
		}
		owner := g.OwnerName()
		if peers[owner] == nil {
			peers[owner] = peerapi.Client(d.Peers, owner)
		}
		v, err := peers[owner].VM(ctx, name)
		if v.Booted {
			rebooted = append(rebooted, name)
		}
		return v, err
	})
	return states, slices.Compact(rebooted)
}

// pollMigratedGuests polls each guest until it is running, turns out to be stopped on purpose, or
// ctx is done. Running guests are omitted from the result.
func pollMigratedGuests(ctx context.Context, names []string, getVM func(context.Context, string) (api.VM, error)) map[string]string {
	states := map[string]string{}
	for _, name := range names {
		states[name] = api.MovedStarting
		for states[name] == api.MovedStarting && ctx.Err() == nil {
			v, err := getVM(ctx, name)
			switch {
			case err != nil || v.Owner != v.Node:
				wait.Sleep(ctx, arrivalPollInterval)
			case !v.Run:
				states[name] = api.MovedStopped
			case v.State == string(vm.StateStopped) || v.State == api.StateUnknown:
				wait.Sleep(ctx, arrivalPollInterval)
			default:
				delete(states, name)
			}
		}
	}
	return states
}

// Maintenance implements api.MaintenanceManager. Turning maintenance on drains the node: its guests migrate to
// other nodes and no new guests are admitted. Guests that cannot be migrated stay and are listed in
// the report.
func (d *Drainer) Maintenance(ctx context.Context, enable bool) (api.MaintenanceResult, error) {
	return d.maintain(ctx, enable, false)
}

func (d *Drainer) maintain(ctx context.Context, enable, withReplicas bool) (report api.MaintenanceResult, err error) {
	if !enable {
		return d.applyMaintenance(ctx, false, withReplicas)
	}

	err = d.Guests.DoOnHost(ctx, operation.Drain, func(ctx context.Context, op *guest.HostOperation) error {
		err := op.Store(operation.NoParams{})
		if err != nil {
			return err
		}
		report, err = d.applyMaintenance(ctx, true, withReplicas)
		return err
	})
	return report, err
}

// applyMaintenance stores the maintenance flag, and drains the node if it is set.
func (d *Drainer) applyMaintenance(ctx context.Context, enable, withReplicas bool) (api.MaintenanceResult, error) {
	report := api.MaintenanceResult{Node: d.Node, On: enable, Moved: []string{}, Stay: []api.UnmigratedGuest{}, Stopped: []api.UnmigratedGuest{}}
	if err := d.setMaintenance(enable, withReplicas); err != nil {
		return api.MaintenanceResult{}, err
	}
	if !enable {
		d.Journal.Record(events.Info, "maintenance-off", "", "maintenance is off: this node accepts guests again")
		if err := d.checkDrainable(ctx); err != nil { // called for its exchange of state, which a later sync repeats
			d.Log.Debug("the end of maintenance may not have reached the other nodes yet", "reason", err)
		}
		report.Away = d.guestsAway()
		return report, nil
	}
	d.Journal.Record(events.Warning, "maintenance-on", "", "maintenance is on: this node migrates its guests to other nodes")
	// The check also tells the other nodes that this node is in maintenance. Do that before the drain,
	// so that they report no failure if this node goes offline meanwhile.
	refusal := d.checkDrainable(ctx)
	d.maintenanceMu.Lock()
	defer d.maintenanceMu.Unlock()
	defer d.drain.reset()
	drainCtx, end := d.maintenanceContext(ctx)
	defer end()
	results := map[string]*drainResult{}
	for isFirst := true; ; isFirst = false { // repeat, because a guest may fail over to this node during the drain
		pending := d.pendingGuests(results)
		if len(pending) == 0 && !isFirst {
			break
		}
		d.evacuateAll(drainCtx, pending, refusal)
		d.awaitPostCopy(drainCtx)
		report.Moved, report.Stay, report.Stopped = classify(results)
		report.MovedStates, report.Rebooted = d.waitForMigratedGuests(ctx, report.Moved)
		if withReplicas {
			report.Replicas = new(d.awaitReplicas(drainCtx))
		}
	}
	report.On = d.Self.InMaintenance()
	report.Warnings = d.placementWarnings(report.Moved)
	if !report.On {
		return report, nil
	}
	for _, stay := range report.Stay {
		d.Journal.Record(events.Warning, "guest-stays", stay.VM,
			fmt.Sprintf("%s stays on this node, although the node is in maintenance: %s", stay.VM, stay.Reason))
	}
	return report, nil
}

// pendingGuests adds to results, by UUID, the guests that the drain has yet to move, and returns them. Those include a guest that has come back.
func (d *Drainer) pendingGuests(results map[string]*drainResult) (pending []*drainResult) {
	for _, g := range d.Guests.List() {
		if now, last := g.State(), results[g.ID]; now.IsOwner() && (last == nil || last.err == nil && now.Epoch() > last.epoch) {
			results[g.ID] = &drainResult{guest: g, epoch: now.Epoch()}
			pending = append(pending, results[g.ID])
		}
	}
	return pending
}

// classify lists the guests of a drain by their outcome, in the order of their names.
func classify(results map[string]*drainResult) (moved []string, stay, stopped []api.UnmigratedGuest) {
	moved, stay, stopped = []string{}, []api.UnmigratedGuest{}, []api.UnmigratedGuest{}
	for _, result := range slices.SortedFunc(maps.Values(results), func(a, b *drainResult) int { return cmp.Compare(a.guest.Name(), b.guest.Name()) }) {
		switch g, err := result.guest, result.err; {
		case g.State().Removed(): // the user removed the guest during the drain
		case err == nil:
			moved = append(moved, g.Name())
		case g.IsRunning() || g.ShouldRun():
			stay = append(stay, api.UnmigratedGuest{VM: g.Name(), Reason: err.Error()})
		default:
			stopped = append(stopped, api.UnmigratedGuest{VM: g.Name(), Reason: err.Error()})
		}
	}
	return moved, stay, stopped
}

// awaitPostCopy waits until no guest needs memory from this host, which may be powered off next.
func (d *Drainer) awaitPostCopy(ctx context.Context) {
	for _, g := range d.Guests.List() {
		if g.Secondary.PostCopyEndpoint().IsServingMemory() {
			d.drain.addGuests(1)
			d.drain.update(api.Migration{VM: g.Name(), Phase: string(migrate.PostCopy), Phases: []api.MigrationPhase{}})
		}
	}
	d.Guests.WaitForPostCopy(ctx)
}

// setMaintenance persists the maintenance flag. While the flag is set no guest is admitted. A guest
// whose disks are still being created stays on this node, stopped. A drain of the replicas lasts as long as the maintenance.
func (d *Drainer) setMaintenance(on, withReplicas bool) error {
	defer d.capacity.LockAdmission()()
	if d.Self.InMaintenance() == on && !withReplicas {
		return nil
	}

	var owned []string
	for _, g := range d.Guests.List() {
		if g.IsOwner() {
			owned = append(owned, g.ID)
		}
	}
	return d.Self.Update(func(r *cluster.LocalNodeRecord) {
		if on && !r.Maintenance {
			r.Drained = owned
		}
		r.Maintenance, r.DrainsReplicas = on, withReplicas
	})
}

// guestsAway returns the names of the guests that have left this node since its last maintenance began.
func (d *Drainer) guestsAway() (names []string) {
	for _, id := range d.Self.Record().Drained {
		if g := d.Guests.Get(id); g != nil && !g.IsRemoved() && !g.IsOwner() {
			names = append(names, g.Name())
		}
	}
	slices.Sort(names)
	return names
}

// maintenanceContext returns a context that is canceled when maintenance is turned off or the node
// shuts down, so that long migrations are aborted.
func (d *Drainer) maintenanceContext(ctx context.Context) (drainCtx context.Context, end func()) {
	drainCtx, cancel := context.WithCancelCause(ctx)
	stop := task.Start(drainCtx, func(ctx context.Context) {
		task.Every(ctx, maintenancePollInterval, func() {
			if !d.Self.InMaintenance() || d.Self.IsDown() {
				cancel(errors.New("maintenance was turned off"))
			}
		})
	})
	return drainCtx, func() { cancel(nil); stop() }
}

const maintenancePollInterval = 200 * time.Millisecond

// maxConcurrentCopies limits the concurrent migrations that must copy data during a drain. With
// two, one guest can be checked or switched over while the other is copied. More would only compete
// for network and disk bandwidth.
const maxConcurrentCopies = 2

// reprotectTimeout limits the wait for a guest's replica to be in sync again after a failed live
// migration.
const reprotectTimeout = 30 * time.Second

// drainResult is the outcome of a drain for one guest. err is nil if the guest was migrated.
type drainResult struct {
	guest *guest.Guest
	epoch uint64 // in which this node owned it
	err   error
}

// evacuateAll moves guests to other nodes, and fills in their results. Guests that are already fully replicated go
// first, one at a time. If no node accepts guests, the caller passes the reason in refusal, which is then every guest's result.
func (d *Drainer) evacuateAll(ctx context.Context, all []*drainResult, refusal error) {
	if refusal != nil {
		for _, result := range all {
			result.err = refusal
		}
		return
	}
	evacuate := func(result *drainResult) {
		if result.err = d.evacuateGuest(ctx, result.guest); result.err != nil && ctx.Err() != nil {
			result.err = context.Cause(ctx) // not the error of whichever step was cut short
		}
	}
	d.drain.addGuests(len(all))
	var copies []*drainResult
	for _, result := range all {
		if !d.isReplicated(result.guest) || result.guest.RebootsOnSwitchover() {
			copies = append(copies, result)
			continue
		}
		evacuate(result)
	}
	var group errgroup.Group
	group.SetLimit(maxConcurrentCopies)
	for _, result := range copies {
		group.Go(func() error { evacuate(result); return nil })
	}
	_ = group.Wait() // the errors are in the results
}

// isReplicated reports whether the guest is protected and its replica's node can resume it
// immediately. It returns false for a running guest whose replica is still resyncing.
func (d *Drainer) isReplicated(g *guest.Guest) bool {
	now := g.State()
	return g.HasConfiguredProtection() && (!now.IsRunning() || now.ReplicationPhase() == state.Synced) && d.topology.CanSwitchOver(g)
}

// evacuateGuest moves a running or stopped guest to another node. If the live migration of a guest with
// protection level restart fails, the guest is shut down and booted on its partner instead, unless the
// user has paused it.
func (d *Drainer) evacuateGuest(ctx context.Context, g *guest.Guest) error {
	d.drain.begin(g)
	defer d.drain.end(g)
	if g.LeavesInDrill(ctx) {
		return nil
	}

	// A switchover would void a restore, whose new disks are on this node alone. A host that shuts down cannot wait.
	isRestore := func(h operation.Holder) bool {
		return h.Kind == operation.Restore && !h.IsUnattended && !d.Self.IsDown()
	}
	err := awaitOperations(ctx, g, isRestore)
	if err != nil {
		return err
	}

	switch {
	case g.RebootsOnSwitchover():
		migrateErr := d.migrator.evacuate(ctx, g, d.drain.update)
		if migrateErr == nil || ctx.Err() != nil || g.IsPausedByUser() || !g.RebootsOnSwitchover() || !d.prepareColdSwitchover(ctx, g, migrateErr) {
			return migrateErr
		}
		return d.migrator.switchOver(ctx, g)
	case d.isReplicated(g) && !d.topology.HasBetterHost(ctx, g):
		if g.IsRunning() || g.ShouldRun() {
			return d.migrator.switchOver(ctx, g)
		}
		if d.transferStopped(ctx, g) == nil {
			return nil
		}
	}
	return d.migrator.evacuate(ctx, g, d.drain.update)
}

// prepareColdSwitchover reports that a guest loses its memory, and waits for the resync that its failed migration may have caused.
// It returns false if the guest may not move that way either.
func (d *Drainer) prepareColdSwitchover(ctx context.Context, g *guest.Guest, migrateErr error) bool {
	if d.migrator.admitSwitchover(ctx, g, move{}) != nil {
		return false
	}

	d.Journal.Record(events.Warning, "guest-boots", g.Name(),
		fmt.Sprintf("%s will be shut down and booted on %s, because its live migration failed: %v", g.Name(), d.DescribePartner(g.ID), migrateErr))

	ctx, cancel := context.WithTimeout(ctx, min(reprotectTimeout, timeLeft(ctx)/4))
	defer cancel()
	_ = g.Await(ctx, func(s *state.State) bool {
		isAboutToResync := s.Protector() != nil && s.Protector().HasCheckpoints() // those of the migration
		return (s.ReplicationPhase() == state.Synced && !isAboutToResync) || !s.IsRunning()
	})
	return true
}

func (d *Drainer) transferStopped(ctx context.Context, g *guest.Guest) error {
	err := d.migrator.admitSwitchover(ctx, g, move{})
	if err != nil {
		return err
	}

	err = g.Switchover.TransferStoppedGuest(ctx)
	if err == nil {
		d.Journal.Record(events.Info, "guest-handed-over", g.Name(), fmt.Sprintf("%s, which is stopped, switched over to %s", g.Name(), g.OwnerName()))
	}
	return err
}

// checkDrainable returns an error if no guest can leave this node. It exchanges state with the other nodes first,
// because they may have just entered maintenance.
func (d *Drainer) checkDrainable(ctx context.Context) error {
	ctx, cancel := context.WithTimeout(ctx, service.RequestTimeout)
	defer cancel()
	return d.topology.Current().CheckDrainable(ctx)
}

// drainProgress tracks the progress of a drain for clients that wait for it.
type drainProgress struct {
	mu           sync.Mutex
	guests, done int
	migrations   map[string]api.Migration // by guest name
}

// DrainProgress returns the progress of the current drain, which moves all guests off this node. It
// implements api.MaintenanceManager.
func (d *Drainer) DrainProgress(context.Context) (api.DrainProgress, error) {
	e := &d.drain
	e.mu.Lock()
	defer e.mu.Unlock()
	moving := slices.Collect(maps.Values(e.migrations))
	slices.SortFunc(moving, func(a, b api.Migration) int { return cmp.Compare(a.VM, b.VM) })
	return api.DrainProgress{Guests: e.guests, Done: e.done, Moving: append([]api.Migration{}, moving...)}, nil
}

// addGuests increases the number of guests to migrate.
func (e *drainProgress) addGuests(guests int) {
	e.mu.Lock()
	defer e.mu.Unlock()
	e.guests += guests
	if e.migrations == nil {
		e.migrations = map[string]api.Migration{}
	}
}

// reset clears the progress when the drain has finished.
func (e *drainProgress) reset() {
	e.mu.Lock()
	defer e.mu.Unlock()
	e.guests, e.done, e.migrations = 0, 0, nil
}

// update records the progress of one guest's migration.
func (e *drainProgress) update(m api.Migration) {
	e.mu.Lock()
	defer e.mu.Unlock()
	if e.migrations != nil && !m.Over() {
		e.migrations[m.VM] = m
	}
}

// begin lists a guest as being switched over, in the phase stop-and-copy. If the guest needs a
// full migration, update later reports the actual phase.
func (e *drainProgress) begin(g *guest.Guest) {
	e.update(api.Migration{VM: g.Name(), Phase: string(migrate.StopAndCopy), Phases: []api.MigrationPhase{}})
}

// end counts a guest as done, whether or not it left the node.
func (e *drainProgress) end(g *guest.Guest) {
	e.mu.Lock()
	defer e.mu.Unlock()
	delete(e.migrations, g.Name())
	e.done++
}
