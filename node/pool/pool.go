package pool

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"maps"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"vmctl/node/model"
	"vmctl/node/records"
	"vmctl/store"
	"vmctl/vm"
	"vmctl/vm/disk"
	"vmctl/vm/specs"
)

const (
	MaxPools     = 32
	checkTimeout = 5 * time.Second
	addTimeout   = 20 * time.Second
)

// Values of definition.Kind. A directory has none.
const (
	kindThin = "lvmthin"
	kindRBD  = "rbd"
)

// definition is the stored mapping of one pool.
type definition struct {
	Kind   string `msgpack:"kind,omitempty"`
	Path   string `msgpack:"path"` // the location without its kind
	Shared bool   `msgpack:"shared,omitempty"`
	ID     string `msgpack:"id"` // identifies the storage
	// MovedFrom is the pool's former Path, for as long as a record or a link may still refer to it.
	MovedFrom string `msgpack:"moved_from,omitempty"`
	// IsDetached is set while the user works on the storage.
	IsDetached bool `msgpack:"detached,omitempty"`
	// Mountpoint is where the file system of a directory was mounted when the pool was added or detached.
	Mountpoint string `msgpack:"mountpoint,omitempty"`
}

func (d definition) location() string { return cmp.Or(d.Kind, "dir") + ":" + d.Path }

// Manager holds this host's pools. A nil Manager has only the pool specs.LocalPool.
type Manager struct {
	// IsEncryptedAt examines a path, or the location of a pool that is no directory. It may be set before the first Refresh.
	IsEncryptedAt func(location string) bool
	// LocalMount may be set before the first Refresh.
	LocalMount MountRecord

	node, stateDir string
	db             *store.DB
	definitions    records.Settings[definition]
	defaults       records.Settings[string]
	deferred       records.Settings[deferredDeletion]
	detachedMounts records.Settings[string] // only specs.LocalPool, which has no definition
	onLeft         func(text string)

	isStateEncrypted atomic.Pointer[bool] // as of the last check that has succeeded

	changeMu sync.Mutex // serializes the changes of pools

	mu            sync.Mutex
	pools         map[string]definition // replaced, never modified
	defaultName   string
	detachedMount string            // of specs.LocalPool, or "" unless that is detached
	sharedDirs    map[string]string // replaced, never modified
	statuses      Statuses          // from the last check; replaced, never modified
}

// Open loads the pools of a node, and completes their interrupted moves, so it must precede the loading of the guests. It
// does not touch the pools' storage. onLeft receives a message for each disk that cannot be deleted at once.
func Open(db *store.DB, node, stateDir string, onLeft func(text string)) (*Manager, error) {
	m := &Manager{
		node: node, stateDir: stateDir, db: db, onLeft: onLeft,
		definitions:    records.NewLocalSettings[definition](db, "pool"),
		defaults:       records.NewLocalSettings[string](db, "default-pool"),
		deferred:       records.NewLocalSettings[deferredDeletion](db, "deferred-deletion"),
		detachedMounts: records.NewLocalSettings[string](db, "detached-mount"),
	}
	if err := m.load(); err != nil {
		return m, err
	}
	for name, pool := range m.pools {
		if pool.MovedFrom != "" {
			_ = m.FinishMove(m.moveOf(name, pool)) // the pool stays unavailable, and its status says what to do
		}
	}
	return m, nil
}

func (m *Manager) load() error {
	pools, err := m.definitions.All()
	defaults, defaultsErr := m.defaults.All()
	detached, detachedErr := m.detachedMounts.All()
	if err = errors.Join(err, defaultsErr, detachedErr); err != nil {
		return fmt.Errorf("load the storage pools: %w", err)
	}
	m.mu.Lock()
	defer m.mu.Unlock()
	m.pools, m.defaultName, m.sharedDirs = pools, "", map[string]string{}
	m.detachedMount = detached[specs.LocalPool]
	for name, pool := range pools {
		if pool.Shared {
			m.sharedDirs[name] = m.storage(pool).dir()
		}
	}
	if _, exists := pools[defaults["disks"]]; exists {
		m.defaultName = defaults["disks"]
	}
	return nil
}

func (m *Manager) current() (pools map[string]definition, defaultName string) {
	if m == nil {
		return nil, specs.LocalPool
	}
	m.mu.Lock()
	defer m.mu.Unlock()
	return m.pools, cmp.Or(m.defaultName, specs.LocalPool)
}

// SharedDirs returns the directory of each shared pool by name. The caller must not modify the map.
func (m *Manager) SharedDirs() map[string]string {
	if m == nil {
		return nil
	}
	m.mu.Lock()
	defer m.mu.Unlock()
	return m.sharedDirs
}

// IsShared reports whether this host maps the name to a shared pool.
func (m *Manager) IsShared(name string) bool { return m.SharedDirs()[name] != "" }

// HoldsOnlyRaw reports whether the disks of a pool must have the format raw.
func (m *Manager) HoldsOnlyRaw(name string) bool {
	pools, _ := m.current()
	return pools[name].Shared || pools[name].Kind != ""
}

// ReplicaDir is like Dir for a replica, which cannot be in a shared pool. If the default pool is shared, the
// default for replicas is specs.LocalPool.
func (m *Manager) ReplicaDir(ctx context.Context, name string) (string, error) {
	switch {
	case m.IsShared(name):
		return "", model.Errorf(model.Usage, "pool %s is shared on node %s, so it holds no replicas", name, m.node)
	case m.IsShared(m.OrDefault(name)):
		return "", nil
	}
	return m.Dir(ctx, name)
}

// OrDefault returns name or, if that is empty, the name of this host's default pool.
func (m *Manager) OrDefault(name string) string {
	_, defaultName := m.current()
	return cmp.Or(name, defaultName)
}

// Has reports whether this host maps the name.
func (m *Manager) Has(name string) bool {
	pools, _ := m.current()
	_, exists := pools[name]
	return exists || name == specs.LocalPool
}

// Dir returns the directory for new files in a pool, after checking that its storage is there. An empty
// name selects the default pool. Dir returns "" for specs.LocalPool, whose files are in each guest's own
// directory.
func (m *Manager) Dir(ctx context.Context, name string) (string, error) {
	if name = m.OrDefault(name); name == specs.LocalPool && !m.IsDetached(name) {
		return "", nil
	}
	pools, _ := m.current()
	pool, exists := pools[name]
	if !exists && name != specs.LocalPool {
		return "", m.unknown(name)
	}
	if problem := m.check(ctx, name, pool).Problem; problem != "" {
		return "", model.Errorf(model.Conflict, "pool %s is unavailable on node %s: %s", name, m.node, problem)
	}
	return m.storage(pool).dir(), m.freeDeferredNames(ctx, pool)
}

func (m *Manager) unknown(name string) error {
	node := "this node"
	if m != nil {
		node = "node " + m.node
	}
	return model.Errorf(model.NotFound, "%s has no pool %q", node, name).
		WithHint("`vmctl pool ls` lists the pools. Each host maps a name with `vmctl pool add`.")
}

// Of returns the pool that holds a file, or "" if the file is in none.
func (m *Manager) Of(path string) string {
	pools, _ := m.current()
	for name, pool := range pools {
		if m.usesDir(pool, filepath.Dir(path)) {
			return name
		}
	}
	if m != nil && strings.HasPrefix(path, vm.GuestsDir(m.stateDir)+"/") {
		return specs.LocalPool
	}
	return ""
}

// NewFile returns an unused path in a pool's directory for a disk. The name includes part of the
// guest's UUID, because clusters with the same node names may use the same share.
func NewFile(dir string, guest specs.Spec, diskName, format string) vm.DiskFile {
	return vm.DiskFile{Path: vm.UnusedDiskPath(dir, fmt.Sprintf("%s-%s-%.8s", guest.Name, diskName, guest.UUID), format), Format: format}
}

// ExistingFile returns a file that exists directly in dir, the directory of the named pool or the state
// directory.
func ExistingFile(name, dir string) string {
	if name == specs.LocalPool {
		return filepath.Join(dir, disk.StateMarker)
	}
	return filepath.Join(dir, markerName)
}

// parseLocation returns the definition of a new pool, without its ID.
func parseLocation(location string, shared bool) (pool definition, err error) {
	pool.Kind, pool.Path, _ = strings.Cut(location, ":")
	switch pool.Shared = shared; pool.Kind {
	case "dir":
		if !filepath.IsAbs(pool.Path) {
			return pool, fmt.Errorf("%q is not an absolute path", pool.Path)
		}
		pool.Kind, pool.Path = "", filepath.Clean(pool.Path)
	case kindThin:
		if _, err = disk.ParseThinPool(pool.Path); shared {
			err = errors.New("an LVM thin pool cannot be shared, because two hosts would corrupt its metadata")
		}
	case kindRBD:
		_, err = disk.ParseRBDPool(location)
		pool.Shared = true
	default:
		err = fmt.Errorf("%q is not of the form dir:PATH, lvmthin:VG/POOL or rbd:USER@POOL", location)
	}
	return pool, err
}

// Options are the properties of a pool apart from its location.
type Options struct {
	Default bool
	Shared  bool // all hosts use the same copy of each disk; implied for RBD
	// Replace accepts the storage that is at the location of an existing pool now, although it has another ID.
	Replace bool
	Force   bool // Replace also accepts the directory on which the pool's drive was mounted
	// IfAbsent refuses to change a pool that exists.
	IfAbsent bool
}

// CheckAbsent refuses the name of a pool that this host maps.
func (m *Manager) CheckAbsent(name string) error {
	if m.Has(name) {
		return model.Errorf(model.Conflict, "add pool %s: node %s already has one of that name", name, m.node).WithField("name")
	}
	return nil
}

// Check makes the checks of Add that write nothing to the storage. It returns the canonical location, and whether the
// pool would be shared.
func (m *Manager) Check(ctx context.Context, name, location string, options Options) (canonical string, shared bool, _ error) {
	pool, err := parseLocation(location, options.Shared)
	if move, err := m.PlanMove(ctx, name, location, options); move != nil || err != nil {
		return pool.location(), pool.Shared, err
	}
	if err = cmp.Or(specs.CheckPoolName(name), err); err == nil {
		pools, _ := m.current()
		err = m.checkAddable(pools, name, pool, options.Replace)
	}
	if err == nil && pool.Kind == "" {
		ctx, cancel := context.WithTimeout(ctx, addTimeout)
		defer cancel()
		_, err = disk.WithinDeadline(ctx, pool.Path, func() (os.FileInfo, error) { return os.Stat(pool.Path + "/") })
	}
	if err != nil {
		return "", false, model.Errorf(model.Usage, "on node %s: %v", m.node, err)
	}
	return pool.location(), pool.Shared, nil
}

// Add maps a name to a location. Adding the same mapping again only changes whether the pool is the
// default.
func (m *Manager) Add(ctx context.Context, name, location string, options Options) error {
	m.changeMu.Lock()
	defer m.changeMu.Unlock()
	pool, err := parseLocation(location, options.Shared)
	if err = cmp.Or(specs.CheckPoolName(name), err); err != nil {
		return model.Errorf(model.Usage, "add pool %q: %v", name, err)
	}
	if err := m.CheckAbsent(name); err != nil && options.IfAbsent {
		return err
	}
	pools, defaultName := m.current()
	if err := m.checkAddable(pools, name, pool, options.Replace); err != nil {
		return model.Errorf(model.Conflict, "add pool %s: %v", name, err)
	}
	existing, exists := pools[name]
	if options.Replace && !options.Force {
		if err := checkStillMounted(name, existing, pool); err != nil {
			return err
		}
	}
	if existing.IsDetached && !options.Replace {
		attached := existing
		attached.IsDetached = false
		if err := m.definitions.Set(name, &attached); err != nil {
			return err
		}
	}
	if !exists || options.Replace {
		ctx, cancel := context.WithTimeout(ctx, addTimeout)
		defer cancel()
		storage := m.storage(pool)
		if pool.ID, err = disk.WithinDeadline(ctx, pool.Path, func() (string, error) { return storage.claim(ctx) }); err != nil {
			return model.Errorf(model.Usage, "add pool %s on node %s: %v", name, m.node, err)
		}
		for other, mapped := range pools {
			if other != name && mapped.ID == pool.ID && pool.Kind == "" {
				return model.Errorf(model.Conflict, "add pool %s: %s holds pool %s", name, pool.Path, other).
					WithHint("If that pool has moved, run `vmctl pool add %s %s`.", other, pool.location())
			}
		}
		pool.Mountpoint = mountpointOf(pool)
		if err := m.definitions.Set(name, &pool); err != nil {
			return err
		}
	}
	switch {
	case options.Default:
		err = m.defaults.Set("disks", &name)
	case defaultName == name && !options.Replace && !existing.IsDetached: // a repair changes no choice
		err = m.defaults.Set("disks", nil)
	}
	return errors.Join(err, m.load())
}

func (m *Manager) checkAddable(pools map[string]definition, name string, pool definition, replace bool) error {
	switch existing, exists := pools[name]; {
	case !exists:
	case existing.Shared != pool.Shared:
		return fmt.Errorf("node %s already maps it to %s, and --shared cannot change; remove it first", m.node, existing.location())
	case existing.location() == pool.location(), replace && pool.Shared && pool.Kind == existing.Kind: // no record has the paths of shared disks
		return nil
	default:
		return fmt.Errorf("node %s already maps it to %s, and %s does not hold that pool; mount it there, or remove it first",
			m.node, existing.location(), pool.location())
	}
	for other, existing := range pools {
		if m.usesDir(existing, m.storage(pool).dir()) {
			return fmt.Errorf("%s is pool %s already", pool.Path, other)
		}
	}
	switch {
	case name == specs.LocalPool:
		return errors.New("that is the name of the built-in pool in the state directory")
	case len(pools) >= MaxPools:
		return fmt.Errorf("the limit of %d pools is reached", MaxPools)
	case strings.HasPrefix(pool.Path+"/", vm.GuestsDir(m.stateDir)+"/"):
		return fmt.Errorf("%s is managed by vmctl", pool.Path)
	}
	return nil
}

// Remove forgets a pool, in which no guest may have a file. It deletes the node's directory only if
// nothing but the marker is left in it.
func (m *Manager) Remove(ctx context.Context, name string) error {
	m.changeMu.Lock()
	defer m.changeMu.Unlock()
	pools, defaultName := m.current()
	pool, exists := pools[name]
	switch {
	case name == specs.LocalPool:
		return model.Errorf(model.Usage, "remove pool %s: it is the built-in pool in the state directory", name)
	case !exists:
		return m.unknown(name)
	case defaultName == name:
		if err := m.defaults.Set("disks", nil); err != nil {
			return err
		}
	}
	if err := errors.Join(m.definitions.Set(name, nil), m.load()); err != nil || pool.Shared || pool.Kind != "" { // other hosts need a shared pool's marker
		return err
	}
	ctx, cancel := context.WithTimeout(ctx, checkTimeout)
	defer cancel()
	dir := m.storage(pool).dir()
	_, _ = disk.WithinDeadline(ctx, dir, func() (struct{}, error) { // a pool on dead storage must be removable too
		if entries, err := os.ReadDir(dir); err != nil || len(entries) != 1 {
			return struct{}{}, err
		}
		return struct{}{}, errors.Join(os.Remove(filepath.Join(dir, markerName)), os.Remove(dir))
	})
	return nil
}

// names returns the names of the pools, with specs.LocalPool first.
func names(pools map[string]definition) []string {
	return append([]string{specs.LocalPool}, slices.Sorted(maps.Keys(pools))...)
}
