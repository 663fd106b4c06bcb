package pool

import (
	"cmp"

	"vmctl/node/model"
	"vmctl/vm/specs"
)

// detachedProblem is the Status.Problem of a detached pool.
func detachedProblem(name string, pool definition) string {
	return "it is detached; `vmctl pool add " + name + " " + pool.location() + "` attaches it, with --replace if its storage is new"
}

// Detach makes a pool unavailable until it is added again, so that its storage can be unmounted. It changes nothing on the storage.
func (m *Manager) Detach(name string) error {
	m.changeMu.Lock()
	defer m.changeMu.Unlock()

	pools, _ := m.current()
	pool, exists := pools[name]
	switch {
	case name == specs.LocalPool:
		return model.Errorf(model.Usage, "detach pool %s: it is the state directory, without which the agent cannot run", name).
			WithHint("To replace its drive, run `vmctl node shutdown`, and copy the directory.")
	case !exists:
		return m.unknown(name)
	case pool.Shared:
		return model.Errorf(model.Usage, "detach pool %s: it is shared, so this node keeps no replicas open in it", name)
	}

	pool.IsDetached, pool.Mountpoint = true, cmp.Or(pool.Mountpoint, mountpointOf(pool))
	err := m.definitions.Set(name, &pool)
	if err != nil {
		return err
	}
	return m.load()
}

// IsDetached reports whether Detach is in effect for a pool.
func (m *Manager) IsDetached(name string) bool {
	pools, _ := m.current()
	return pools[name].IsDetached
}
