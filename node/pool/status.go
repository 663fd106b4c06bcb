package pool

import (
	"context"
	"fmt"
	"slices"
	"strings"
	"sync"

	"vmctl/vm/disk"
	"vmctl/vm/specs"
)

// Status describes one pool of a host. The nodes exchange it.
type Status struct {
	Name     string `msgpack:"name"`
	Location string `msgpack:"location"`
	Shared   bool   `msgpack:"shared,omitempty"`
	Default  bool   `msgpack:"default,omitempty"`
	Free     int64  `msgpack:"free"`
	Total    int64  `msgpack:"total"`
	Problem  string `msgpack:"problem,omitempty"` // why the pool is unavailable, or ""

	// Owed is the part of Free that disks need to overwrite the blocks that they share. Only a node's advertisement has it.
	Owed int64 `msgpack:"owed,omitempty"`

	Granularity int64  `msgpack:"granularity,omitempty"` // if not 0, every disk's size must be a multiple
	InMemory    bool   `msgpack:"in_memory,omitempty"`   // the pool is on a tmpfs
	IsEncrypted bool   `msgpack:"encrypted,omitempty"`   // false also if vmctl cannot tell
	ID          string `msgpack:"id,omitempty"`
	Server      string `msgpack:"server,omitempty"` // the file server, or "" for a local file system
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

// FindForReplica is like Find, but follows Manager.ReplicaDir if the default pool is shared.
func (list Statuses) FindForReplica(name string) (Status, bool) {
	if status, found := list.Find(name); name != "" || !status.Shared {
		return status, found
	}
	return list.Find(specs.LocalPool)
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

// RefreshOnce is Refresh if that has not happened yet, as just after the agent's start.
func (m *Manager) RefreshOnce(ctx context.Context) {
	if m.Statuses() == nil {
		m.Refresh(ctx)
	}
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
	if name == specs.LocalPool {
		pool = m.localDefinition()
	}
	if pool.IsDetached {
		return Status{Name: name, Location: pool.location(), ID: pool.ID, Problem: detachedProblem(name, pool)}
	}

	ctx, cancel := context.WithTimeout(ctx, checkTimeout)
	defer cancel()
	storage, location := m.storage(pool), strings.TrimPrefix(pool.location(), "dir:")
	if name == specs.LocalPool { // it may be on another drive than the state directory
		location = LocalDir(m.stateDir)
		storage = directory{path: location}
	}
	status, err := disk.WithinDeadline(ctx, storage.dir(), func() (Status, error) {
		status, err := storage.inspect(ctx, pool.ID)
		if err == nil && m.IsEncryptedAt != nil {
			status.IsEncrypted = m.IsEncryptedAt(location)
		}
		if err == nil && name == specs.LocalPool {
			m.noteStateDir()
		}
		return status, err
	})
	if status.Name, status.Location, status.ID, status.Shared = name, pool.location(), pool.ID, pool.Shared; err != nil {
		status.Problem = err.Error()
	} else if pool.MovedFrom != "" { // a guest would take a file at its former path for lost
		status.Problem = fmt.Sprintf("its move from %s is not complete; `vmctl pool add %s %s` completes it", pool.MovedFrom, name, pool.location())
	}
	return status
}

// SharedProblem returns why this host cannot use a shared pool, as of the last Refresh, or "".
func (m *Manager) SharedProblem(name string) string {
	if !m.IsShared(name) {
		return fmt.Sprintf("it has no shared pool %s", name)
	}
	if status, _ := m.Statuses().Find(name); status.Problem != "" {
		return fmt.Sprintf("pool %s is unavailable: %s", name, status.Problem)
	}
	return ""
}
