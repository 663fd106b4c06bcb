package pool

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io/fs"
	"maps"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/google/uuid"

	"vmctl/node/model"
	"vmctl/node/records"
	"vmctl/snapshot/durable"
	"vmctl/store"
	"vmctl/vm"
	"vmctl/vm/disk"
)

const (
	markerName   = ".vmctl-pool"
	maxPools     = 32
	checkTimeout = 5 * time.Second
)

// definition is the stored mapping of one pool.
type definition struct {
	Path string `msgpack:"path"`
	ID   string `msgpack:"id"` // the content of the marker file
}

// Manager holds this host's pools. A nil Manager has only the pool vm.LocalPool.
type Manager struct {
	node, stateDir string
	definitions    records.Settings[definition]
	defaults       records.Settings[string]

	changeMu sync.Mutex // serializes Add and Remove

	mu          sync.Mutex
	pools       map[string]definition // replaced, never modified
	defaultName string
	statuses    Statuses // from the last check; replaced, never modified
}

// Open loads the pools of a node. It does not touch their storage.
func Open(db *store.DB, node, stateDir string) (*Manager, error) {
	m := &Manager{node: node, stateDir: stateDir, definitions: records.Settings[definition]{DB: db, Kind: "pool"}, defaults: records.Settings[string]{DB: db, Kind: "default-pool"}}
	return m, m.load()
}

func (m *Manager) load() error {
	pools, err := m.definitions.All()
	defaults, defaultsErr := m.defaults.All()
	if err = errors.Join(err, defaultsErr); err != nil {
		return fmt.Errorf("load the storage pools: %w", err)
	}
	m.mu.Lock()
	defer m.mu.Unlock()
	m.pools, m.defaultName = pools, ""
	if _, exists := pools[defaults["disks"]]; exists {
		m.defaultName = defaults["disks"]
	}
	return nil
}

func (m *Manager) current() (pools map[string]definition, defaultName string) {
	if m == nil {
		return nil, vm.LocalPool
	}
	m.mu.Lock()
	defer m.mu.Unlock()
	return m.pools, cmp.Or(m.defaultName, vm.LocalPool)
}

// dir returns the directory of a node's files in a pool.
func (d definition) dir(node string) string { return filepath.Join(d.Path, node) }

// OrDefault returns name or, if that is empty, the name of this host's default pool.
func (m *Manager) OrDefault(name string) string {
	_, defaultName := m.current()
	return cmp.Or(name, defaultName)
}

// Has reports whether this host maps the name.
func (m *Manager) Has(name string) bool {
	pools, _ := m.current()
	_, exists := pools[name]
	return exists || name == vm.LocalPool
}

// Dir returns the directory for new files in a pool, after checking that its storage is there. An empty
// name selects the default pool. Dir returns "" for vm.LocalPool, whose files are in each guest's own
// directory.
func (m *Manager) Dir(ctx context.Context, name string) (string, error) {
	if name = m.OrDefault(name); name == vm.LocalPool {
		return "", nil
	}
	pools, _ := m.current()
	pool, exists := pools[name]
	if !exists {
		return "", m.unknown(name)
	}
	if problem := m.check(ctx, name, pool).Problem; problem != "" {
		return "", model.Errorf(model.Conflict, "pool %s is unavailable on node %s: %s", name, m.node, problem)
	}
	return pool.dir(m.node), nil
}

func (m *Manager) unknown(name string) error {
	node := "this node"
	if m != nil {
		node = "node " + m.node
	}
	return model.Errorf(model.NotFound, "%s has no pool %q", node, name).WithHint("`vmctl pool ls` lists the pools. Each host maps a name with `vmctl pool add`.")
}

// Of returns the pool that holds a file, or "" if the file is in none.
func (m *Manager) Of(path string) string {
	pools, _ := m.current()
	for name, pool := range pools {
		if filepath.Dir(path) == pool.dir(m.node) {
			return name
		}
	}
	if m != nil && strings.HasPrefix(path, filepath.Join(m.stateDir, "guests")+"/") {
		return vm.LocalPool
	}
	return ""
}

// NewFile returns an unused path in a pool's directory for a disk. The name includes part of the
// guest's UUID, because clusters with the same node names may use the same share.
func NewFile(dir string, guest vm.Spec, diskName, format string) vm.DiskFile {
	return vm.DiskFile{Path: vm.UnusedDiskPath(dir, fmt.Sprintf("%s-%s-%.8s", guest.Name, diskName, guest.UUID), format), Format: format}
}

// ExistingFile returns a file that exists directly in dir, the directory of the named pool or the state
// directory.
func ExistingFile(name, dir string) string {
	if name == vm.LocalPool {
		return filepath.Join(dir, "vmctl.db")
	}
	return filepath.Join(dir, markerName)
}

var kindPattern = regexp.MustCompile(`^([a-z]+):(.*)$`)

// parseLocation returns the directory of a location of the form dir:PATH.
func parseLocation(location string) (path string, err error) {
	parts := kindPattern.FindStringSubmatch(location)
	switch {
	case parts == nil:
		return "", fmt.Errorf("%q is not of the form dir:PATH", location)
	case parts[1] != "dir":
		return "", fmt.Errorf("pools of the kind %q are not supported: mount a file system on that storage, and use dir:PATH", parts[1])
	case !filepath.IsAbs(parts[2]):
		return "", fmt.Errorf("%q is not an absolute path", parts[2])
	}
	return filepath.Clean(parts[2]), nil
}

// Add maps a name to a location. Adding the same mapping again only changes whether the pool is the
// default.
func (m *Manager) Add(ctx context.Context, name, location string, asDefault bool) error {
	return m.add(ctx, name, location, asDefault, false)
}

// Replace is like Add, but accepts the storage that is at the location of an existing pool now, although
// it lacks the pool's marker.
func (m *Manager) Replace(ctx context.Context, name, location string, asDefault bool) error {
	return m.add(ctx, name, location, asDefault, true)
}

func (m *Manager) add(ctx context.Context, name, location string, asDefault, replace bool) error {
	m.changeMu.Lock()
	defer m.changeMu.Unlock()
	path, err := parseLocation(location)
	if err = cmp.Or(vm.CheckPoolName(name), err); err != nil {
		return model.Errorf(model.Usage, "add pool %q: %v", name, err)
	}
	pools, defaultName := m.current()
	if err := m.checkAddable(pools, name, path); err != nil {
		return model.Errorf(model.Conflict, "add pool %s: %v", name, err)
	}
	if _, exists := pools[name]; !exists || replace {
		ctx, cancel := context.WithTimeout(ctx, checkTimeout)
		defer cancel()
		pool := definition{Path: path}
		if pool.ID, err = disk.WithinDeadline(ctx, path, func() (string, error) { return claim(path, m.node) }); err != nil {
			return model.Errorf(model.Usage, "add pool %s on node %s: %v", name, m.node, err)
		}
		if err := m.definitions.Set(name, &pool); err != nil {
			return err
		}
	}
	switch {
	case asDefault:
		err = m.defaults.Set("disks", &name)
	case defaultName == name:
		err = m.defaults.Set("disks", nil)
	}
	return errors.Join(err, m.load())
}

func (m *Manager) checkAddable(pools map[string]definition, name, path string) error {
	if existing, exists := pools[name]; exists && existing.Path != path {
		return fmt.Errorf("node %s already maps it to %s; remove it first", m.node, existing.Path)
	} else if exists {
		return nil
	}
	for other, pool := range pools {
		if pool.Path == path {
			return fmt.Errorf("%s is pool %s already", path, other)
		}
	}
	switch {
	case name == vm.LocalPool:
		return errors.New("that is the name of the built-in pool in the state directory")
	case len(pools) >= maxPools:
		return fmt.Errorf("the limit of %d pools is reached", maxPools)
	case strings.HasPrefix(path+"/", filepath.Join(m.stateDir, "guests")+"/"):
		return fmt.Errorf("%s is managed by vmctl", path)
	}
	return nil
}

// claim creates a node's directory and marker in a pool, and returns the pool's ID. It keeps an
// existing marker, as after the loss of the node's database.
func claim(path, node string) (id string, err error) {
	if point := disk.MissingFstabMount(filepath.Join(path, node)); point != "" {
		return "", fmt.Errorf("%s is in /etc/fstab, but is not mounted", point)
	}
	if info, err := os.Stat(path); err != nil || !info.IsDir() {
		return "", cmp.Or(err, fmt.Errorf("%s is not a directory", path))
	}
	dir := definition{Path: path}.dir(node)
	if id, err = readMarker(dir); !errors.Is(err, fs.ErrNotExist) {
		return id, err
	}
	if err := os.Mkdir(dir, 0o700); err != nil && !errors.Is(err, fs.ErrExist) {
		return "", err
	}
	id = uuid.NewString()
	marker, err := durable.FileSystem{}.WriteAtomic(filepath.Join(dir, markerName), func(f *durable.File) error {
		_, err := f.Write([]byte(id + "\n"))
		return errors.Join(err, f.Sync())
	})
	if err != nil {
		return "", err
	}
	return id, errors.Join(marker.Close(), disk.SyncDirectory(dir), disk.SyncDirectory(path))
}

func readMarker(dir string) (id string, err error) {
	data, err := os.ReadFile(filepath.Join(dir, markerName))
	return strings.TrimSpace(string(data)), err
}

// Remove forgets a pool, in which no guest may have a file. It deletes the node's directory only if
// nothing but the marker is left in it.
func (m *Manager) Remove(ctx context.Context, name string) error {
	m.changeMu.Lock()
	defer m.changeMu.Unlock()
	pools, defaultName := m.current()
	pool, exists := pools[name]
	switch {
	case name == vm.LocalPool:
		return model.Errorf(model.Usage, "remove pool %s: it is the built-in pool in the state directory", name)
	case !exists:
		return m.unknown(name)
	case defaultName == name:
		if err := m.defaults.Set("disks", nil); err != nil {
			return err
		}
	}
	if err := errors.Join(m.definitions.Set(name, nil), m.load()); err != nil {
		return err
	}
	ctx, cancel := context.WithTimeout(ctx, checkTimeout)
	defer cancel()
	dir := pool.dir(m.node)
	_, _ = disk.WithinDeadline(ctx, dir, func() (struct{}, error) { // a pool on dead storage must be removable too
		if entries, err := os.ReadDir(dir); err != nil || len(entries) != 1 {
			return struct{}{}, err
		}
		return struct{}{}, errors.Join(os.Remove(filepath.Join(dir, markerName)), os.Remove(dir))
	})
	return nil
}

// names returns the names of the pools, with vm.LocalPool first.
func names(pools map[string]definition) []string {
	return append([]string{vm.LocalPool}, slices.Sorted(maps.Keys(pools))...)
}
