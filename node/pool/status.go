package pool

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"slices"
	"sync"

	"golang.org/x/sys/unix"

	"vmctl/vm"
	"vmctl/vm/disk"
)

// Status describes one pool of a host. The nodes exchange it.
type Status struct {
	Name     string `msgpack:"name"`
	Location string `msgpack:"location"` // dir:PATH
	Default  bool   `msgpack:"default,omitempty"`
	Free     int64  `msgpack:"free"`
	Total    int64  `msgpack:"total"`
	Problem  string `msgpack:"problem,omitempty"` // why the pool is unavailable, or ""

	InMemory bool   `msgpack:"in_memory,omitempty"` // the pool is on a tmpfs
	ID       string `msgpack:"id,omitempty"`
	Server   string `msgpack:"server,omitempty"` // the file server, or "" for a local file system
	// Neighbours are the IDs of other nodes' pools in the same directory, which is therefore shared.
	Neighbours []string `msgpack:"neighbours,omitempty"`
}

// Statuses lists the pools of one host.
type Statuses []Status

// Find returns the named pool. An empty name selects the default pool.
func (list Statuses) Find(name string) (Status, bool) {
	i := slices.IndexFunc(list, func(s Status) bool { return s.Name == name || name == "" && s.Default })
	if i < 0 {
		return Status{}, false
	}
	return list[i], true
}

// CommonStorage names what two pools of different hosts have in common, so that one failure would take
// both. It returns "" if they are not known to have anything in common.
func CommonStorage(a, b Status) string {
	switch {
	case a.Server != "" && a.Server == b.Server:
		return "the file server " + a.Server
	case slices.Contains(a.Neighbours, b.ID) || slices.Contains(b.Neighbours, a.ID):
		return "the same file system"
	}
	return ""
}

// Statuses returns the result of the last Refresh. The caller must not modify it.
func (m *Manager) Statuses() Statuses {
	if m == nil {
		return nil
	}
	m.mu.Lock()
	defer m.mu.Unlock()
	return m.statuses
}

// Refresh checks all pools concurrently and returns their statuses.
func (m *Manager) Refresh(ctx context.Context) Statuses {
	if m == nil {
		return nil
	}
	m.changeMu.Lock() // a check must not publish a pool that was removed meanwhile
	defer m.changeMu.Unlock()
	pools, defaultName := m.current()
	list := make(Statuses, len(pools)+1)
	var checks sync.WaitGroup
	for i, name := range names(pools) {
		checks.Go(func() {
			list[i] = m.check(ctx, name, pools[name])
			list[i].Default = name == defaultName
		})
	}
	if checks.Wait(); ctx.Err() != nil {
		return m.Statuses()
	}
	m.mu.Lock()
	defer m.mu.Unlock()
	m.statuses = list
	return list
}

// ProblemAt describes why the pool that holds path is unavailable now, or returns "".
func (m *Manager) ProblemAt(ctx context.Context, path string) string {
	if name := m.Of(path); name != "" {
		if _, err := m.Dir(ctx, name); err != nil {
			return err.Error()
		}
	}
	return ""
}

func (m *Manager) check(ctx context.Context, name string, pool definition) Status {
	ctx, cancel := context.WithTimeout(ctx, checkTimeout)
	defer cancel()
	dir := pool.dir(m.node)
	if name == vm.LocalPool {
		pool.Path, dir = m.stateDir, m.stateDir
	}
	status, err := disk.WithinDeadline(ctx, dir, func() (Status, error) { return inspect(dir, pool) })
	if status.Name, status.Location, status.ID = name, "dir:"+pool.Path, pool.ID; err != nil {
		status.Problem = err.Error()
	}
	return status
}

// maxNeighbours limits the entries of a pool's directory that are searched for other nodes' markers.
const maxNeighbours = 64

// inspect reads the state of a pool's storage. It blocks on dead storage.
func inspect(dir string, pool definition) (status Status, err error) {
	if pool.ID != "" {
		switch id, err := readMarker(dir); {
		case errors.Is(err, fs.ErrNotExist):
			return status, fmt.Errorf("%s is missing, so its file system is probably not mounted", filepath.Join(dir, markerName))
		case err != nil:
			return status, err
		case id != pool.ID:
			return status, fmt.Errorf("another file system is mounted at %s: its marker %s differs", pool.Path, markerName)
		}
		ctx, cancel := context.WithTimeout(context.Background(), checkTimeout/5) // a subdirectory may be another mount, and dead
		defer cancel()
		status.Neighbours, _ = disk.WithinDeadline(ctx, pool.Path+"/*", func() ([]string, error) { return neighbours(pool), nil })
	}
	var stat unix.Statfs_t
	if err := unix.Statfs(dir, &stat); err != nil {
		return status, fmt.Errorf("get the free space of %s: %w", dir, err)
	}
	status.Free, status.Total = int64(stat.Bavail)*stat.Bsize, int64(stat.Blocks)*stat.Bsize
	if pool.ID != "" {
		status.Server, status.InMemory = disk.FileServer(dir), stat.Type == unix.TMPFS_MAGIC
	}
	if stat.Flags&unix.ST_RDONLY != 0 {
		return status, fmt.Errorf("the file system of %s is read-only", dir)
	}
	return status, nil
}

func neighbours(pool definition) (ids []string) {
	root, err := os.Open(pool.Path)
	if err != nil {
		return nil
	}
	defer root.Close()
	entries, _ := root.ReadDir(maxNeighbours)
	for _, entry := range entries {
		if !entry.IsDir() {
			continue
		}
		if id, err := readMarker(filepath.Join(pool.Path, entry.Name())); err == nil && id != pool.ID && len(id) == len(pool.ID) {
			ids = append(ids, id)
		}
	}
	return ids
}
