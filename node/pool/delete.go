package pool

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"slices"

	"vmctl/node/replication/checkpoint"
	"vmctl/vm/disk"
	"vmctl/vm/specs"
)

// deferredDeletion is a disk whose pool was unavailable when the disk was to be deleted. It is stored
// under the disk's path.
type deferredDeletion struct {
	PoolID string `msgpack:"pool_id"` // other storage at the same location may have another file of that name
}

// Unreachable returns why the storage of a disk file cannot be used now, or "". Such a file looks
// missing although it exists.
func (m *Manager) Unreachable(ctx context.Context, path string) string {
	if m.IsDetached(specs.LocalPool) && m.Of(path) == specs.LocalPool {
		return m.ProblemAt(ctx, path)
	}

	if name, pool := m.definitionOf(path); name != "" {
		if problem := m.check(ctx, name, pool).Problem; problem != "" {
			return fmt.Sprintf("pool %s is unavailable: %s", name, problem)
		}
	} else if point := disk.MissingFstabMount(path); point != "" && disk.IsMissing(path) {
		return point + " is in /etc/fstab, but is not mounted"
	} else if m.Of(path) == "" {
		ctx, cancel := context.WithTimeout(ctx, checkTimeout)
		defer cancel()
		why, _ := disk.WithinDeadline(ctx, "the volume of "+path, func() (string, error) { return disk.WhyHidden(path), nil })
		return why
	}
	return ""
}

// definitionOf returns the pool that holds a file. The name is "" for specs.LocalPool and for no pool.
func (m *Manager) definitionOf(path string) (name string, _ definition) {
	pools, _ := m.current()
	name = m.Of(path)
	if pool, exists := pools[name]; exists {
		return name, pool
	}
	return "", definition{}
}

// Delete deletes a disk file and its undo log, wherever it is. If its storage is unreachable, Delete
// reports the file to onLeft, and returns a sentence that says what becomes of it. DeleteDeferred then
// deletes the file if it is in a pool. Without an error, the caller may forget the file.
func (m *Manager) Delete(ctx context.Context, path string) (left string, err error) {
	problem := m.Unreachable(ctx, path)
	if problem == "" {
		return "", removeDisk(path)
	}
	left = "delete it yourself, because " + problem
	if name, pool := m.definitionOf(path); name != "" {
		if err := m.deferred.Set(path, &deferredDeletion{pool.ID}); err != nil {
			return "", fmt.Errorf("remember to delete %s: %w", path, err)
		}
		left = "it will be deleted when its pool is back; " + problem
	}
	m.ReportLeft(path, left)
	return left, nil
}

// ReportLeft tells the user of a disk that stays behind.
func (m *Manager) ReportLeft(path, why string) {
	if m != nil {
		m.onLeft(fmt.Sprintf("%s is not deleted: %s", disk.Describe(path), why))
	}
}

// removeDisk deletes durably, because a file that a power cut brings back would belong to nobody.
func removeDisk(path string) error {
	if err := errors.Join(checkpoint.DiscardUndoLogs(path), disk.Remove(path)); err != nil || disk.IsRBD(path) {
		return err
	}
	if err := disk.SyncDirectory(filepath.Dir(path)); !errors.Is(err, fs.ErrNotExist) {
		return err
	}
	return nil
}

// DeleteDeferred deletes the disks that Delete has left in pools that are available again, and returns
// their paths. It gives up on a disk whose pool was removed or replaced, or that usedPaths lists.
func (m *Manager) DeleteDeferred(ctx context.Context, usedPaths func() []string) (deleted []string, err error) {
	all, err := m.deferred.All()
	back := map[string]bool{} // by pool ID
	for path, entry := range all {
		name, pool := m.definitionOf(path)
		if name == "" || pool.ID != entry.PoolID {
			m.ReportLeft(path, "delete it yourself, because its pool was removed or replaced")
			err = errors.Join(err, m.deferred.Set(path, nil))
		} else if _, checked := back[pool.ID]; !checked {
			_, problem := m.Dir(ctx, name)
			back[pool.ID] = problem == nil
		}
	}
	if err != nil || len(back) == 0 {
		return nil, err
	}
	all, err = m.deferred.All() // again, because Dir has freed the names that a new disk can take
	for path, entry := range all {
		if !back[entry.PoolID] {
			continue
		}
		if slices.Contains(usedPaths(), path) {
			m.ReportLeft(path, "a guest uses it now")
		} else if failed := removeDisk(path); failed != nil || m.Unreachable(ctx, path) != "" {
			err = errors.Join(err, failed)
			continue
		} else {
			deleted = append(deleted, path)
		}
		err = errors.Join(err, m.deferred.Set(path, nil))
	}
	return deleted, err
}

// freeDeferredNames forgets the deferred deletions of files that do not exist in an available pool. A new
// disk may get such a name, and must not be deleted. Names in shared pools are never used twice.
func (m *Manager) freeDeferredNames(ctx context.Context, pool definition) error {
	if all, err := m.deferred.All(); len(all) == 0 || pool.Shared {
		return err
	}
	ctx, cancel := context.WithTimeout(ctx, checkTimeout)
	defer cancel()
	_, err := disk.WithinDeadline(ctx, m.storage(pool).dir(), func() (struct{}, error) { // one at a time, so that a name is freed only once
		all, err := m.deferred.All()
		for path, entry := range all {
			if entry.PoolID != pool.ID {
				continue
			}
			if _, statErr := os.Lstat(path); errors.Is(statErr, fs.ErrNotExist) {
				err = errors.Join(err, removeDisk(path), m.deferred.Set(path, nil)) // an interrupted creation leaves a temporary file
			}
		}
		return struct{}{}, err
	})
	return err
}
