package dr

import (
	"cmp"
	"context"
	"errors"
	"maps"
	"math"
	"path/filepath"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"vmctl/node/api"
	"vmctl/node/events"
	"vmctl/node/guest"
	"vmctl/node/offsite"
	"vmctl/node/pool"
	"vmctl/node/records"
	"vmctl/node/service"
	"vmctl/node/service/snapshots"
	"vmctl/snapshot"
	"vmctl/snapshot/repository"
	"vmctl/store"
	"vmctl/store/durable"
	"vmctl/vm/disk"
)

// storePrefix begins the names under which guests read from recovery points. No backup target can have such a name.
const storePrefix = "dr:"

func storeName(site string) string { return storePrefix + site }

// inboxes is this node's state of the stores in which points arrive.
type inboxes struct {
	node      string
	stateDir  string
	guests    *guest.Manager
	journal   *events.Journal
	pools     *pool.Manager
	snapshots *snapshots.Service
	sources   records.UserSettings[records.DRSource] // only read

	mu      sync.Mutex
	opened  map[string]*inbox  // by source
	pins    map[string]int     // by point
	intakes map[string]*intake // by guest
}

func newInboxes(base service.Base, db *store.DB, pools *pool.Manager, snapshots *snapshots.Service) *inboxes {
	return &inboxes{
		node: base.Node, stateDir: base.StateDir, guests: base.Guests, journal: base.Journal, pools: pools, snapshots: snapshots,
		sources: sourceSettings(base, db),
		opened:  map[string]*inbox{},
		pins:    map[string]int{},
		intakes: map[string]*intake{},
	}
}

// inbox is the repository of one source.
type inbox struct {
	dir        string
	limit      int64
	store      *snapshot.Store
	quota      *repository.QuotaBackend
	pruned     time.Time
	hasGarbage bool
	isFull     bool

	isDamaged atomic.Bool // the last prune has met damage

	reportInherited sync.Once
}

func (in *inboxes) pin(point string) (unpin func()) {
	add := func(n int) {
		in.mu.Lock()
		defer in.mu.Unlock()
		if in.pins[point] += n; in.pins[point] == 0 {
			delete(in.pins, point)
		}
	}
	add(1)
	return sync.OnceFunc(func() { add(-1) })
}

func (in *inboxes) isPinned(point string) bool {
	in.mu.Lock()
	defer in.mu.Unlock()
	return in.pins[point] > 0
}

// of returns where a guest's points arrive: a source's repository, or at the dialing site this node's snapshot store.
func (in *inboxes) of(ctx context.Context, st standing) (offsite.Inbox, error) {
	store, err := in.openStore(ctx, storeName(st.claim.Site))
	return offsite.Inbox{Store: store, Guest: st.id, Generation: st.claim.Tenure.Generation}, err
}

// openStore opens the store with a name that storeName has returned. It returns nil for any other name.
func (in *inboxes) openStore(ctx context.Context, name string) (*snapshot.Store, error) {
	site, isOurs := strings.CutPrefix(name, storePrefix)
	if !isOurs {
		return nil, nil
	}
	source, err := in.sources.Get(site)
	if err != nil {
		return nil, err
	} else if source == nil {
		return in.snapshots.Local.Open(ctx)
	}
	box, err := in.open(ctx, site, *source, false)
	if err != nil {
		return nil, err
	}
	return box.store, nil
}

// open opens a source's repository. Only `dr accept` creates one, because an unmounted disk looks empty.
func (in *inboxes) open(ctx context.Context, name string, source records.DRSource, mayCreate bool) (*inbox, error) {
	if source.Node != in.node {
		return nil, api.Errorf(api.Conflict, "the recovery points of site %s are on node %s", name, source.Node)
	}
	poolDir, err := in.pools.Dir(ctx, source.Pool)
	if err != nil {
		return nil, err
	}
	poolDir = cmp.Or(poolDir, in.stateDir)
	dir := filepath.Join(poolDir, "dr", name)
	in.mu.Lock()
	box := in.opened[name]
	in.mu.Unlock()
	if box != nil && box.dir == dir && box.limit == source.Limit && !mayCreate {
		return box, nil
	}
	_, total, err := disk.FileSystemSpace(poolDir)
	if err != nil {
		return nil, err
	}
	directory := &repository.DirectoryBackend{Path: dir, ReservedFreeBytes: snapshot.ReservedFreeBytes(total)}
	box = &inbox{dir: dir, limit: source.Limit, hasGarbage: true, quota: repository.NewQuotaBackend(directory, cmp.Or(source.Limit, total))}
	box.quota.ExemptsPrunes = true
	options := repository.Options{HighCompression: true, LockOwnerID: "dr", PrunesBelowDamage: true, MaintainCatalog: true, FindSpare: in.findSpare}
	opened, err := repository.Open(ctx, box.quota, options)
	if errors.Is(err, repository.ErrUnreachable) && mayCreate {
		files := durable.FileSystem{}
		if err = cmp.Or(files.MakeDir(filepath.Dir(dir)), files.MakeDir(dir)); err == nil {
			opened, err = repository.Init(ctx, box.quota, options)
		}
	}
	if err != nil {
		return nil, api.Errorf(api.Failed, "open the recovery points of site %s: %v", name, err).
			WithHint("If they are lost for good, `vmctl dr accept %s` on node %s begins anew.", name, in.node)
	}
	box.store = snapshot.NewStore(opened)
	in.mu.Lock()
	defer in.mu.Unlock()
	in.opened[name] = box
	return box, nil
}

// create opens a source's repository, and makes one if there is none.
func (in *inboxes) create(ctx context.Context, name string, source records.DRSource) error {
	_, err := in.open(ctx, name, source, true)
	return err
}

// locate returns the directory and the store of a source's repository.
func (in *inboxes) locate(ctx context.Context, name string, source records.DRSource) (string, *snapshot.Store, error) {
	box, err := in.open(ctx, name, source, false)
	if err != nil {
		return "", nil, err
	}
	return box.dir, box.store, nil
}

func (in *inboxes) usedBytes(ctx context.Context, name string, source records.DRSource) (int64, error) {
	box, err := in.open(ctx, name, source, false)
	if err != nil {
		return 0, err
	}
	return box.quota.UsedBytes(ctx)
}

// repositoryDir returns the directory of a source's repository, or "" if this node has not opened one.
func (in *inboxes) repositoryDir(source string) string {
	in.mu.Lock()
	defer in.mu.Unlock()
	if box := in.opened[source]; box != nil {
		return box.dir
	}
	return ""
}

// openedStores returns the sources' repositories that this agent has opened, by the names that openStore takes.
func (in *inboxes) openedStores() map[string]*snapshot.Store {
	in.mu.Lock()
	open := maps.Clone(in.opened)
	in.mu.Unlock()

	stores := map[string]*snapshot.Store{}
	for name, box := range open {
		source, err := in.sources.Get(name)
		if err == nil && source != nil && source.Node == in.node {
			stores[storeName(name)] = box.store
		}
	}
	return stores
}

// findSpare is the repository.SpareFunc of the sources' repositories.
func (in *inboxes) findSpare(ctx context.Context, ref repository.BlockRef) ([]byte, error) {
	return in.snapshots.Local.FindSpare(ctx, ref)
}

// roomFor returns how many bytes the store of a guest's points can still take, or 0 if that is unknown.
func (in *inboxes) roomFor(ctx context.Context, st standing, reserve int64) int64 {
	dir, belowLimit := in.stateDir, int64(math.MaxInt64)
	if st.source != nil {
		box, err := in.open(ctx, st.claim.Site, *st.source, false)
		if err != nil {
			return 0
		}
		used, _ := box.quota.UsedBytes(ctx) // the last count is good enough
		dir, belowLimit = box.dir, cmp.Or(box.limit, belowLimit)-used
	}
	free, total, _ := disk.FileSystemSpace(dir)
	return max(0, min(belowLimit, free-snapshot.ReservedFreeBytes(total)-reserve))
}
