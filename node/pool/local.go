package pool

import (
	"context"
	"errors"
	"fmt"
	"time"

	"vmctl/node/model"
	"vmctl/vm"
	"vmctl/vm/disk"
	"vmctl/vm/specs"
)

// The pool specs.LocalPool is vm.GuestsDir, which also has the small files of the guests whose disks are in other pools.

// localDirTimeout keeps a drive that hangs from blocking those who would report it.
const localDirTimeout = time.Second

// LocalDir returns a directory on the file system of specs.LocalPool. That pool's own appears with the first guest.
func LocalDir(stateDir string) string {
	ctx, cancel := context.WithTimeout(context.Background(), localDirTimeout)
	defer cancel()

	dir := vm.GuestsDir(stateDir)
	isMissing, _ := disk.WithinDeadline(ctx, "the existence of "+dir, func() (bool, error) { return disk.IsMissing(dir), nil }) // what hangs exists
	if isMissing {
		return stateDir
	}
	return dir
}

// OwnMountOfLocal returns where the file system of specs.LocalPool is mounted, or "" if that is the one of the database.
func OwnMountOfLocal(ctx context.Context, stateDir string) (string, error) {
	ctx, cancel := context.WithTimeout(ctx, checkTimeout)
	defer cancel()

	own, ownErr := disk.MountPoint(ctx, LocalDir(stateDir))
	database, databaseErr := disk.MountPoint(ctx, stateDir)
	err := errors.Join(ownErr, databaseErr)
	if err != nil || own == database {
		return "", err
	}
	return own, nil
}

// DrainAdvice says how the disks and replicas of a pool get onto another drive.
func DrainAdvice(name string) string {
	return fmt.Sprintf("Mount a new drive, and run `vmctl pool add new dir:PATH --default` and `vmctl pool drain %s new`. "+
		"That moves the disks and replicas while the guests run.", name)
}

// DatabaseAdvice says how the drive of the state directory is replaced.
const DatabaseAdvice = "If the drive also holds the state directory or its subdirectory guests, with UEFI variables and TPM state, " +
	"then run `vmctl node shutdown`, and copy that too."

// localDefinition returns what stands for specs.LocalPool where other pools have a stored definition.
func (m *Manager) localDefinition() definition {
	m.mu.Lock()
	defer m.mu.Unlock()
	return definition{Path: m.stateDir, IsDetached: m.detachedMount != "", Mountpoint: m.detachedMount}
}

// MountRecord makes the next start of the agent wait for the drive of specs.LocalPool.
type MountRecord interface {
	Keep() error
	Forget() error
}

// noteStateDir follows a successful check of specs.LocalPool.
func (m *Manager) noteStateDir() {
	if m.IsEncryptedAt != nil {
		m.isStateEncrypted.Store(new(m.IsEncryptedAt(m.stateDir)))
	}
	if m.LocalMount != nil {
		_ = m.LocalMount.Keep() // the next check tries again
	}
}

// mountToDetach refuses specs.LocalPool unless it can be unmounted without the database.
func (m *Manager) mountToDetach(ctx context.Context) (string, error) {
	if local := m.localDefinition(); local.IsDetached {
		return local.Mountpoint, nil
	}

	point, err := OwnMountOfLocal(ctx, m.stateDir)
	if err != nil {
		return "", fmt.Errorf("detach pool %s: %w", specs.LocalPool, err)
	}
	if point == "" {
		return "", model.Errorf(model.Usage, "detach pool %s: it shares its drive with the agent's database", specs.LocalPool).
			WithHint("%s %s", DrainAdvice(specs.LocalPool), DatabaseAdvice)
	}
	return point, nil
}

// AttachLocal ends the effect of Detach on specs.LocalPool. prepare runs once the storage is accepted, and before anything uses it.
func (m *Manager) AttachLocal(ctx context.Context, location string, options Options, prepare func() error) error {
	m.changeMu.Lock()
	defer m.changeMu.Unlock()

	local := m.localDefinition()
	given, err := parseLocation(location, options.Shared)
	isOwn := given.Path == m.stateDir || given.Path == vm.GuestsDir(m.stateDir)
	if err != nil || given.Shared || !isOwn {
		return model.Errorf(model.Usage, "add pool %s: it stays at %s, and cannot be shared", specs.LocalPool, local.location()).
			WithHint("Mount its drive at %s.", local.Mountpoint)
	}
	if !local.IsDetached { // another command has been faster
		return nil
	}

	point, err := OwnMountOfLocal(ctx, m.stateDir)
	if err != nil {
		return fmt.Errorf("add pool %s: %w", specs.LocalPool, err)
	}
	if point != local.Mountpoint && !options.Force {
		return errNotMounted(specs.LocalPool, local.Mountpoint, m.stateDir)
	}

	err = prepare()
	if err != nil {
		return fmt.Errorf("add pool %s: %w", specs.LocalPool, err)
	}
	if options.Default {
		err = m.defaults.Set("disks", nil)
	}
	return errors.Join(err, m.detachedMounts.Set(specs.LocalPool, nil), m.load())
}
