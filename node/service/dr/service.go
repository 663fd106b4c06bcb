package dr

import (
	"context"
	"net"
	"slices"
	"sync"
	"time"

	"vmctl/node/api"
	"vmctl/node/offsite"
	"vmctl/node/pool"
	"vmctl/node/records"
	"vmctl/node/service"
	"vmctl/node/service/capacity"
	"vmctl/node/service/guests"
	"vmctl/node/service/hardware"
	"vmctl/node/service/migration"
	"vmctl/node/service/snapshots"
	"vmctl/node/service/storage"
	"vmctl/node/service/topology"
	"vmctl/node/task"
	"vmctl/snapshot"
	"vmctl/store"
)

// Agent is a client of this agent, whose calls reach a guest's owner.
type Agent interface {
	Remove(ctx context.Context, guest string, force bool) error
	TakeSnapshot(ctx context.Context, guest string, options api.SnapshotOptions, progress func(api.SnapshotProgress) error) (api.SnapshotProgress, error)
	RemoveSnapshot(ctx context.Context, guest, name string) error
}

// Deps are the components that the Service uses.
type Deps struct {
	Pools     *pool.Manager
	Hardware  *hardware.Service
	Capacity  *capacity.Service
	Topology  *topology.Service
	Diverged  *storage.Diverged
	Power     *guests.Power
	Migrator  *migration.Migrator
	Snapshots *snapshots.Service
	Cloner    *snapshots.Cloner
	Agent     Agent
	// Dial connects to the web console of another site.
	Dial func(ctx context.Context, addr string) (net.Conn, error)
	// ForeignBackups returns the newest backup of each of the other clusters' guests in a target.
	ForeignBackups func(ctx context.Context, target string) ([]snapshots.Located, error)
	// MarkReplicated, if set, marks a guest in all backup targets, and returns a warning for each that it could not mark.
	MarkReplicated func(ctx context.Context, id, name string) []string
}

// Service implements api.DisasterRecovery and guest.StartGate.
type Service struct {
	service.Base
	Deps
	sites   records.UserSettings[records.DRSite]
	sources records.UserSettings[records.DRSource]

	claims     *claims
	inboxes    *inboxes
	doubts     *doubts
	sidecars   *sidecars
	clearances *clearances

	fit      *snapshots.FitChecker
	lifetime context.Context // the agent's

	changed   chan struct{} // wakes Run; capacity 1
	protocols sync.Map      // protocol.Number by the name of a site that has answered
	workers   sync.Map      // *worker by UUID
}

// New returns a Service. lifetime ends when the agent stops.
func New(lifetime context.Context, base service.Base, db *store.DB, deps Deps) *Service {
	s := &Service{
		Base: base, Deps: deps, lifetime: lifetime, changed: make(chan struct{}, 1),
		clearances: &clearances{boot: base.Boot},
		fit:        snapshots.NewFitChecker(base, deps.Pools, deps.Hardware, deps.Capacity),
		sites:      siteSettings(base, db),
		sources:    sourceSettings(base, db),
	}

	s.inboxes = newInboxes(base, db, deps.Pools, deps.Snapshots)
	s.sidecars = &sidecars{node: base.Node, lifetime: lifetime, repositoryDir: s.inboxes.repositoryDir}
	s.claims = newClaims(base, db, s.sidecars, func(id string) {
		s.workerOf(id).wake()
		signal(s.changed)
	})
	s.doubts = newDoubts(base, db, s.claims)
	return s
}

func siteSettings(base service.Base, db *store.DB) records.UserSettings[records.DRSite] {
	return records.NewUserSettings[records.DRSite](db, records.KindDRSite, base.Peers)
}

func sourceSettings(base service.Base, db *store.DB) records.UserSettings[records.DRSource] {
	return records.NewUserSettings[records.DRSource](db, records.KindDRSource, base.Peers)
}

const tick = time.Second

// Run runs the workers of the guests for which this node is responsible, until ctx is done.
func (s *Service) Run(ctx context.Context) {
	defer task.Start(ctx, func(ctx context.Context) { task.Every(ctx, tick, func() { signal(s.changed) }) })()
	defer task.Start(ctx, s.inboxes.maintain)()
	defer task.Start(ctx, func(ctx context.Context) { task.Every(ctx, maintenanceInterval, func() { s.removeStalePoints(ctx) }) })()
	defer task.Start(ctx, func(ctx context.Context) { task.Every(ctx, 2*tick, func() { s.takeOverStopped(ctx) }) })()
	defer task.Start(ctx, func(ctx context.Context) { task.Every(ctx, 2*tick, s.keepSidecars) })()
	defer task.Start(ctx, func(ctx context.Context) { task.Every(ctx, askInterval, func() { s.settleDoubts(ctx) }) })()
	var due []string
	task.ForEachOn(ctx, func() <-chan struct{} { return s.changed }, func() []string {
		all, err := s.claims.standings()
		if err != nil {
			s.Log.Warn("cannot read the state of disaster recovery", "error", err)
			return due
		}
		s.observeRunning(all)
		all = slices.DeleteFunc(all, func(st standing) bool { return s.claims.responsibleNode(st) != s.Node })
		s.updateAlarms(all)
		due = nil
		for _, st := range all {
			if st.isReplicating() || st.claim.Stage == offsite.Known || st.claim.Stage == offsite.Cleared || st.mustStop() || st.owesNotice() {
				due = append(due, st.id)
			}
		}
		return due
	}, func(ctx context.Context, id string) { s.workerOf(id).run(ctx) })
}

// takeOverStopped replaces a lost owner of a stopped guest that still needs one: to end its move, or to receive its points.
func (s *Service) takeOverStopped(ctx context.Context) {
	all, _ := s.claims.standings() // Run reports an error
	for _, st := range all {
		isNeeded := st.isMoving() || st.hasOwnGuest() && st.claim.IsFenced() && s.claims.responsibleNode(st) == st.guest.OwnerName() && st.isReplicating()
		if isNeeded && !s.Self.IsDown() && st.guest.Takeover.TakeoverNode(ctx) == s.Node {
			if err := st.guest.Takeover.TakeOverIfStopped(ctx, "it is replicated with site "+st.claim.Site); err != nil {
				st.guest.Log.Debug("cannot take the stopped guest over", "reason", err)
			}
		}
	}
}

func signal(c chan struct{}) {
	select {
	case c <- struct{}{}:
	default:
	}
}

// find returns the guest with a name or UUID. site, which may be empty, tells guests of the same name apart. A name that a site has
// used again means the guest that it still replicates.
func (s *Service) find(name, site string) (standing, error) {
	all, err := s.findAll(name, site)
	if err != nil {
		return standing{}, err
	}
	isCurrent := func(st standing) bool { return st.rpo() > 0 && !st.isRemoved() }
	return onlyOne(name, slices.DeleteFunc(slices.Clone(all), func(st standing) bool {
		return !isCurrent(st) && slices.ContainsFunc(all, func(other standing) bool { return other.claim.Site == st.claim.Site && isCurrent(other) })
	}))
}

func (s *Service) findAll(name, site string) ([]standing, error) {
	all, err := s.claims.standings()
	return slices.DeleteFunc(all, func(st standing) bool {
		return !st.isListed() || st.id != name && st.name() != name || site != "" && st.claim.Site != site
	}), err
}

func onlyOne(name string, all []standing) (standing, error) {
	switch len(all) {
	case 0:
		return standing{}, api.Errorf(api.NotFound, "no replicated guest is named %.70q", name).WithHint("`vmctl dr status` lists them. " +
			"If the database was lost, run `vmctl dr accept` or `vmctl vm register` first.")
	case 1:
		return all[0], nil
	}
	return standing{}, api.Errorf(api.Conflict, "%d replicated guests are named %s", len(all), name).
		WithHint("Give the UUID that `vmctl dr status` shows, or --site if their sites differ.")
}

// NodeFor implements api.DisasterRecovery.
func (s *Service) NodeFor(guestName, site string, needsPoints bool) string {
	st, err := s.find(guestName, site)
	if err != nil {
		if st, err = s.claims.withSite(standing{}, site); err != nil || st.source == nil {
			return s.Node
		}
	}
	if needsPoints && st.source != nil {
		return st.source.Node
	}
	return s.claims.responsibleNode(st)
}

// OpenStore opens the store with a name that storeName has returned. It returns nil for any other name.
func (s *Service) OpenStore(ctx context.Context, name string) (*snapshot.Store, error) {
	return s.inboxes.openStore(ctx, name)
}

// OpenedStores returns the sources' repositories that this agent has opened, by the names that OpenStore takes.
func (s *Service) OpenedStores() map[string]*snapshot.Store { return s.inboxes.openedStores() }
