package dr

import (
	"cmp"
	"context"
	"fmt"
	"maps"
	"slices"
	"strings"
	"sync"
	"time"

	"vmctl/node/api"
	"vmctl/node/guest"
	"vmctl/node/offsite"
	"vmctl/node/operation"
	"vmctl/node/pool"
	"vmctl/node/records"
	"vmctl/node/service"
	"vmctl/node/service/capacity"
	"vmctl/node/service/guests"
	"vmctl/node/service/hardware"
	"vmctl/node/service/snapshots"
	"vmctl/node/service/topology"
	"vmctl/node/task"
	"vmctl/store"
)

// Deps are the components that the Service uses.
type Deps struct {
	Pools     *pool.Manager
	Hardware  *hardware.Service
	Capacity  *capacity.Service
	Topology  *topology.Service
	Power     *guests.Power
	Snapshots *snapshots.Service
	Cloner    *snapshots.Cloner
	// Agent is a client of this agent, whose calls reach a guest's owner.
	Agent *api.Client
	// ForeignBackups returns the newest backup of each of the other clusters' guests in a target.
	ForeignBackups func(ctx context.Context, target string) ([]snapshots.Located, error)
}

// Service implements api.DisasterRecovery and guest.StartGate.
type Service struct {
	service.Base
	Deps
	sites    records.UserSettings[records.DRSite]
	sources  records.UserSettings[records.DRSource]
	enabled  records.UserSettings[records.DRGuest]
	claims   records.Settings[offsite.Claim]
	progress records.Settings[progress]

	lifetime context.Context // the agent's

	claimMu    sync.Mutex // held from reading a claim to storing the next
	progressMu sync.Mutex
	changed    chan struct{} // wakes Run; capacity 1
	clearances clearances
	inboxes    inboxes
	workers    sync.Map // *worker by UUID
}

// New returns a Service. lifetime ends when the agent stops.
func New(lifetime context.Context, base service.Base, db *store.DB, deps Deps) *Service {
	return &Service{
		Base: base, Deps: deps, lifetime: lifetime, changed: make(chan struct{}, 1),
		sites:    records.NewUserSettings[records.DRSite](db, records.KindDRSite, base.Peers),
		sources:  records.NewUserSettings[records.DRSource](db, records.KindDRSource, base.Peers),
		enabled:  records.NewUserSettings[records.DRGuest](db, records.KindDRGuest, base.Peers),
		claims:   records.NewSharedSettings[offsite.Claim](db, records.KindDRClaim, base.Peers.TriggerSync),
		progress: records.NewSharedSettings[progress](db, records.KindDRProgress, base.Peers.TriggerSync),
	}
}

// progress is what the responsible node tells the others about a guest's copy. Nothing that decides who runs it is in here.
type progress struct {
	Name      string           `msgpack:"name"`
	RPO       time.Duration    `msgpack:"rpo"` // 0 once the dialing site has ended the replication
	Point     string           `msgpack:"point,omitempty"`
	Taken     time.Time        `msgpack:"taken,omitempty"` // when the guest last equalled the point
	SentBytes int64            `msgpack:"sent_bytes,omitempty"`
	Problem   string           `msgpack:"problem,omitempty"`
	Activity  offsite.Activity `msgpack:"activity,omitempty"`
	IsRemoved bool             `msgpack:"removed,omitempty"` // at the other site
	Arrived   uint64           `msgpack:"arrived,omitempty"` // the last generation that the other site has taken over
}

// standing is what is stored about one guest. Its pointers are nil for what does not exist.
type standing struct {
	id       string
	claim    offsite.Claim
	guest    *guest.Guest
	progress *progress
	enabled  *records.DRGuest
	site     *records.DRSite   // set if this site dials
	source   *records.DRSource // set if it answers
}

func (s *Service) standingOf(id string) (st standing, err error) {
	claims, err := s.claims.Under(id + "/")
	st.id = id
	for _, claim := range claims {
		wasHeld := st.claim.WasHeld || claim.WasHeld
		if cmp.Or(claim.Compare(st.claim), cmp.Compare(claim.Revision, st.claim.Revision), cmp.Compare(claim.Node, st.claim.Node)) > 0 {
			st.claim = claim
		}
		st.claim.WasHeld = wasHeld
	}
	if g := s.Guests.Get(id); g != nil && !g.IsRemoved() {
		st.guest = g
	}
	if err != nil || len(claims) == 0 {
		return st, err
	}
	if st.progress, err = s.progress.Get(id); err == nil {
		st.enabled, err = s.enabled.Get(id)
	}
	if err != nil {
		return st, err
	}
	return s.withSite(st, st.claim.Site)
}

func (s *Service) withSite(st standing, name string) (_ standing, err error) {
	st.claim.Site = name
	if st.site, err = s.sites.Get(name); err == nil {
		st.source, err = s.sources.Get(name)
	}
	return st, err
}

// standings returns those of all guests that have a claim, sorted by UUID.
func (s *Service) standings() (list []standing, _ error) {
	claims, err := s.claims.All()
	ids := map[string]bool{}
	for key := range claims {
		id, _, _ := strings.Cut(key, "/")
		ids[id] = true
	}
	for _, id := range slices.Sorted(maps.Keys(ids)) {
		st, err := s.standingOf(id)
		if err != nil {
			return nil, err
		}
		list = append(list, st)
	}
	return list, err
}

// storeClaim has a key for each node and stage. A node that knows less thus cannot overwrite what another one knows, and the other site
// cannot make the keys multiply.
func (s *Service) storeClaim(id string, claim offsite.Claim) error {
	claim.Node, claim.Revision = s.Node, claim.Revision+1
	defer signal(s.changed)
	defer s.workerOf(id).wake()
	return s.claims.Set(fmt.Sprintf("%s/%s/%d", id, s.Node, claim.Stage), &claim)
}

func (s *Service) updateProgress(id string, change func(*progress)) error {
	return s.changeProgress(id, true, change)
}

func (s *Service) changeProgress(id string, mayCreate bool, change func(*progress)) error {
	s.progressMu.Lock()
	defer s.progressMu.Unlock()
	before, err := s.progress.Get(id)
	var next progress
	if before != nil {
		next = *before
	}
	if change(&next); err != nil || before == nil && !mayCreate || before != nil && next == *before {
		return err
	}
	return s.progress.Set(id, &next)
}

// self returns this site's ID towards the other.
func (st standing) self() string {
	if st.site != nil {
		return st.site.ID
	}
	return offsite.Acceptor
}

// hasOwnGuest reports whether this site's guest of that UUID is the replicated one, or a former one.
func (st standing) hasOwnGuest() bool { return st.guest != nil && st.claim.WasHeld }

// mustStop reports whether a former guest runs here, or is meant to.
func (st standing) mustStop() bool {
	return st.claim.IsFenced() && st.guest != nil && st.guest.IsOwner() && (st.guest.ShouldRun() || st.guest.IsRunning())
}

// isMoving reports whether the guest has a stored move.
func (st standing) isMoving() bool {
	return st.guest != nil && st.guest.State().Record().Operations.Has(operation.OfKind(operation.MoveSite))
}

// isRemoved reports whether the guest's holder, which may be either site, has removed it.
func (st standing) isRemoved() bool {
	if st.claim.IsOwn {
		return st.claim.Stage == offsite.Held && st.guest == nil
	}
	return st.progress != nil && st.progress.IsRemoved
}

// isHandedOver reports whether this site has given the guest up, and has not heard that the other has taken it.
func (st standing) isHandedOver() bool {
	return !st.claim.IsOwn && st.claim.WasHeld && st.claim.Tenure.HandoverPoint != "" && st.rpo() > 0 &&
		st.progress != nil && st.progress.Arrived < st.claim.Tenure.Generation
}

func (st standing) owesNotice() bool {
	return st.claim.OwesNotice && st.site != nil && st.enabled == nil
}

func (st standing) name() string {
	switch {
	case st.hasOwnGuest():
		return st.guest.Name()
	case st.progress != nil && st.progress.Name != "":
		return st.progress.Name
	}
	return st.id
}

// isListed reports whether the guest concerns the user, and is more than a generation that must be remembered.
func (st standing) isListed() bool {
	return st.enabled != nil || st.progress != nil && (st.site != nil || st.source != nil) || st.guest != nil && st.claim.IsFenced()
}

// isReplicating reports whether the two sites keep a connection about the guest.
func (st standing) isReplicating() bool {
	if st.site != nil {
		return st.enabled != nil && !st.isOfFormerID() && (st.claim.IsOwn || st.claim.Tenure.Holder == offsite.Acceptor)
	}
	return st.source != nil && st.progress != nil
}

// isOfFormerID reports whether this site has claimed the guest before the other one was removed and added again.
func (st standing) isOfFormerID() bool {
	return st.site != nil && st.claim.IsHeld() && st.claim.Tenure.Holder != st.site.ID
}

func (st standing) rpo() time.Duration {
	switch {
	case st.enabled != nil:
		return st.enabled.RPO
	case st.source != nil && st.progress != nil:
		return st.progress.RPO
	}
	return 0
}

// responsibleNode returns the guest's owner while there is something to do with the guest, and otherwise the node with the points.
func (s *Service) responsibleNode(st standing) string {
	mustKeepDisks := !st.claim.IsOwn && st.claim.Stage == offsite.Known && st.claim.Tenure.HandoverPoint == ""
	switch {
	case st.hasOwnGuest() && (st.source == nil || st.claim.IsHeld() || mustKeepDisks || st.claim.IsFenced() && st.guest.ShouldRun()):
		return string(st.guest.State().Owner())
	case st.source != nil:
		return st.source.Node
	case st.claim.Node == s.Node || s.Peers.IsMember(st.claim.Node):
		return st.claim.Node
	}
	return slices.Min(append(s.Peers.Names(), s.Node))
}

const tick = time.Second

// Run runs the workers of the guests for which this node is responsible, until ctx is done.
func (s *Service) Run(ctx context.Context) {
	defer task.Start(ctx, func(ctx context.Context) { task.Every(ctx, tick, func() { signal(s.changed) }) })()
	defer task.Start(ctx, s.maintain)()
	defer task.Start(ctx, func(ctx context.Context) { task.Every(ctx, 2*tick, func() { s.takeOverStopped(ctx) }) })()
	var due []string
	task.ForEachOn(ctx, func() <-chan struct{} { return s.changed }, func() []string {
		all, err := s.standings()
		if err != nil {
			s.Log.Warn("cannot read the state of disaster recovery", "error", err)
			return due
		}
		s.observeRunning(all)
		all = slices.DeleteFunc(all, func(st standing) bool { return s.responsibleNode(st) != s.Node })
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
	all, _ := s.standings() // Run reports an error
	for _, st := range all {
		isNeeded := st.isMoving() || st.hasOwnGuest() && st.claim.IsFenced() && s.responsibleNode(st) == st.guest.OwnerName() && st.isReplicating()
		if isNeeded && !s.Self.IsDown() && st.guest.TakeoverNode(ctx) == s.Node {
			if err := st.guest.TakeOverIfStopped(ctx, "it is replicated with site "+st.claim.Site); err != nil {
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
	all, err := s.standings()
	return slices.DeleteFunc(all, func(st standing) bool {
		return !st.isListed() || st.id != name && st.name() != name || site != "" && st.claim.Site != site
	}), err
}

func onlyOne(name string, all []standing) (standing, error) {
	switch len(all) {
	case 0:
		return standing{}, api.Errorf(api.NotFound, "no replicated guest is named %.70q", name).WithHint("`vmctl dr status` lists them.")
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
		if st, err = s.withSite(standing{}, site); err != nil || st.source == nil {
			return s.Node
		}
	}
	if needsPoints && st.source != nil {
		return st.source.Node
	}
	return s.responsibleNode(st)
}

// checkAllUpgraded refuses what a node of an older release would ignore: it would start a guest without asking.
func (s *Service) checkAllUpgraded(attempt string) error {
	for _, node := range s.Peers.Names() {
		if !s.Peers.Info(node).ReplicatesToSites && !s.Peers.IsRevoked(node) {
			return api.Errorf(api.Conflict, "%s: node %s runs a vmctl without disaster recovery, or has not answered yet", attempt, node).
				WithHint("Upgrade all hosts first. `vmctl cluster status` shows their versions.")
		}
	}
	return nil
}
