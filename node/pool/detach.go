package pool

import (
	"cmp"
	"context"
	"errors"

	"vmctl/node/model"
	"vmctl/vm/specs"
)

// detachedProblem is the Status.Problem of a detached pool.
func detachedProblem(name string, pool definition) string {
	return "it is detached; `vmctl pool add " + name + " " + pool.location() + "` attaches it, with --replace if its storage is new"
}

// Detach makes a pool unavailable until it is added again, so that its storage can be unmounted. It changes nothing on the storage.
// checkUnused runs once the pool is known to be of a kind that can be detached.
func (m *Manager) Detach(ctx context.Context, name string, checkUnused func() error) error {
	m.changeMu.Lock()
	defer m.changeMu.Unlock()
	if name == specs.LocalPool {
		return m.detachLocal(ctx, checkUnused)
	}

	pools, _ := m.current()
	pool, exists := pools[name]
	switch {
	case !exists:
		return m.unknown(name)
	case pool.Shared:
		return model.Errorf(model.Usage, "detach pool %s: it is shared, so this node keeps no replicas open in it", name)
	}
	err := checkUnused()
	if err != nil {
		return err
	}

	pool.IsDetached, pool.Mountpoint = true, cmp.Or(pool.Mountpoint, mountpointOf(pool))
	err = m.definitions.Set(name, &pool)
	if err != nil {
		return err
	}
	return m.load()
}

func (m *Manager) detachLocal(ctx context.Context, checkUnused func() error) error {
	point, err := m.mountToDetach(ctx)
	if err != nil {
		return err
	}
	err = checkUnused()
	if err != nil {
		return err
	}

	err = m.detachedMounts.Set(specs.LocalPool, &point)
	if err != nil {
		return err
	}
	if m.LocalMount != nil { // the agent must start without the drive, to attach the next one
		err = m.LocalMount.Forget()
	}
	return errors.Join(err, m.load())
}

// IsDetached reports whether Detach is in effect for a pool.
func (m *Manager) IsDetached(name string) bool {
	if m != nil && name == specs.LocalPool {
		return m.localDefinition().IsDetached
	}

	pools, _ := m.current()
	return pools[name].IsDetached
}
