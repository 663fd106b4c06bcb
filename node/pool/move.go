package pool

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
	"maps"
	"os"
	"path/filepath"
	"reflect"
	"slices"
	"strings"

	"vmctl/node/model"
	"vmctl/node/records"
	"vmctl/store"
	"vmctl/vm"
	"vmctl/vm/disk"
)

// Move is a pool's change of path, after the user has mounted or renamed its directory. It moves no data: undo logs lie beside
// their disks, so only the stored paths change. BeginMove is its commit point, and all that follows can be repeated.
type Move struct {
	Pool     string
	From, To string // the pool's paths

	fromDir, toDir string // the directories of this node's files
}

// former returns the definition that a moving pool had before.
func (d definition) former() definition {
	d.Path, d.MovedFrom = d.MovedFrom, ""
	return d
}

// usesDir reports whether the stored paths of a pool's files can be in a directory.
func (m *Manager) usesDir(pool definition, dir string) bool {
	return dir == m.storage(pool).dir() || pool.MovedFrom != "" && dir == m.storage(pool.former()).dir()
}

func (m *Manager) moveOf(name string, pool definition) Move {
	return Move{name, pool.MovedFrom, pool.Path, m.storage(pool.former()).dir(), m.storage(pool).dir()}
}

// PlanMove returns the move that adding a pool means if its storage is at location now, or a move of it is incomplete.
// Otherwise it returns nil.
func (m *Manager) PlanMove(ctx context.Context, name, location string, options Options) (*Move, error) {
	pools, _ := m.current()
	old, exists := pools[name]
	pool, err := parseLocation(location, options.Shared || old.Shared)
	switch {
	case err != nil || !exists || old.Kind != "" || pool.Kind != "" || old.Shared != pool.Shared:
		return nil, nil
	case old.MovedFrom != "" && old.Path == pool.Path:
		return new(m.moveOf(name, old)), nil
	case old.MovedFrom != "":
		return nil, model.Errorf(model.Conflict, "add pool %s: its move to %s is not complete", name, old.Path).
			WithHint("First run `vmctl pool add %s %s`.", name, old.location())
	case old.Path == pool.Path || old.Shared && options.Replace:
		return nil, nil
	}
	pool.ID, pool.MovedFrom = old.ID, old.Path
	move := m.moveOf(name, pool)
	marker, err := statMarker(ctx, move.toDir, pool.ID)
	if err != nil {
		return nil, nil // Add refuses other storage
	}
	if former, err := statMarker(ctx, move.fromDir, pool.ID); err == nil && !os.SameFile(marker, former) {
		return nil, model.Errorf(model.Conflict, "add pool %s: %s is a copy, which may be outdated; the pool is still at %s", name, move.To, move.From).
			WithHint("To copy disks safely, add an empty directory as another pool, and use `vmctl vm disk move`.")
	}
	others := maps.Clone(pools)
	delete(others, name)
	if err := m.checkAddable(others, name, pool, false); err != nil {
		return nil, model.Errorf(model.Conflict, "add pool %s: %v", name, err)
	}
	return &move, nil
}

// statMarker fails unless a directory has the marker of a pool.
func statMarker(ctx context.Context, dir, id string) (fs.FileInfo, error) {
	ctx, cancel := context.WithTimeout(ctx, checkTimeout)
	defer cancel()
	return disk.WithinDeadline(ctx, dir, func() (fs.FileInfo, error) {
		if found, err := readMarker(dir); err != nil || found != id {
			return nil, errors.Join(err, fs.ErrNotExist)
		}
		return os.Stat(filepath.Join(dir, markerName))
	})
}

// BeginMove gives a pool its new path. The caller must then apply the move to each loaded guest, and call FinishMove.
func (m *Manager) BeginMove(move Move) error { return m.setPaths(move.Pool, move.To, move.From) }

func (m *Manager) setPaths(name, path, movedFrom string) error {
	m.changeMu.Lock()
	defer m.changeMu.Unlock()
	pools, _ := m.current()
	pool, exists := pools[name]
	if !exists {
		return m.unknown(name)
	}
	pool.Path, pool.MovedFrom, pool.Mountpoint = path, movedFrom, ""
	return errors.Join(m.definitions.Set(name, &pool), m.load())
}

// FinishMove replaces the former path wherever it is still stored, and makes the pool available.
func (m *Manager) FinishMove(move Move) error {
	if err := errors.Join(m.moveLocalStates(move), m.moveGuestDirs(move), m.moveDeferred(move)); err != nil {
		return fmt.Errorf("move pool %s to %s: %w", move.Pool, move.To, err)
	}
	return m.setPaths(move.Pool, move.To, "")
}

// PathNow returns the path of a file that was in the named pool, which may have moved since.
func (m *Manager) PathNow(name, path string) string {
	pools, _ := m.current()
	if pool, exists := pools[name]; exists && pool.Kind == "" && m.Of(path) != name {
		return filepath.Join(m.storage(pool).dir(), filepath.Base(path))
	}
	return path
}

// Path returns the path that a file has after the move.
func (mv Move) Path(path string) string {
	if filepath.Dir(path) != mv.fromDir {
		return path
	}
	return filepath.Join(mv.toDir, filepath.Base(path))
}

// Holds reports whether a file is in the pool, by its former or its new path.
func (mv Move) Holds(path string) bool { return filepath.Dir(mv.Path(path)) == mv.toDir }

// IsBelowFormerPath reports whether a path leads through the place that the pool has left.
func (mv Move) IsBelowFormerPath(path string) bool {
	return strings.HasPrefix(path, mv.From+"/") && !strings.HasPrefix(path, mv.toDir+"/")
}

func mapped[T any](list []T, change func(T) T) []T {
	list = slices.Clone(list)
	for i := range list {
		list[i] = change(list[i])
	}
	return list
}

func (mv Move) disks(list []records.RelocatedDisk) []records.RelocatedDisk {
	return mapped(list, func(d records.RelocatedDisk) records.RelocatedDisk { d.Path = mv.Path(d.Path); return d })
}

// Apply changes the paths in a guest's local state. The files that the user has supplied keep the path in the guest's spec.
func (mv Move) Apply(local *records.LocalState) {
	local.Relocated, local.FormerLocations, local.Unused = mv.disks(local.Relocated), mv.disks(local.FormerLocations), mapped(local.Unused, mv.Path)
	if local.Restore == nil {
		return
	}
	restore := *local.Restore
	restore.Disks, restore.Old = mv.disks(restore.Disks), mapped(restore.Old, mv.Path)
	restore.Staged = mapped(restore.Staged, func(d records.StagedDisk) records.StagedDisk {
		return records.StagedDisk{From: mv.Path(d.From), To: mv.Path(d.To)}
	})
	restore.Patches = mapped(restore.Patches, func(p records.DiskPatch) records.DiskPatch {
		p.From, p.To = mv.Path(p.From), mv.Path(p.To)
		return p
	})
	local.Restore = &restore
}

// Changes reports whether Apply would change a local state.
func (mv Move) Changes(local records.LocalState) bool {
	after := local
	mv.Apply(&after)
	return !reflect.DeepEqual(local, after)
}

// Relink changes the links by which a guest's directory refers to its diverged disks.
func (mv Move) Relink(guestDir string) error {
	links, _ := fs.Glob(os.DirFS(guestDir), "*/*") // the pattern is valid
	for _, link := range links {
		link = filepath.Join(guestDir, link)
		target, err := os.Readlink(link)
		if err != nil || mv.Path(target) == target {
			continue
		}
		next := filepath.Join(guestDir, "link.new")
		_ = os.Remove(next) // an interrupted move may have left it
		if err = os.Symlink(mv.Path(target), next); err == nil {
			err = os.Rename(next, link)
		}
		if err = errors.Join(err, disk.SyncDirectory(filepath.Dir(link))); err != nil {
			return err
		}
	}
	return nil
}

func (m *Manager) moveLocalStates(move Move) error {
	return m.db.Update(func(tx *store.Tx) error {
		rows, err := records.LocalStates.List(tx, "")
		for _, row := range rows {
			if err == nil && move.Changes(row.Value) {
				move.Apply(&row.Value)
				_, err = records.LocalStates.Put(tx, row.Key, row.Value)
			}
		}
		return err
	})
}

// moveGuestDirs also covers the directories of guests that the database does not know.
func (m *Manager) moveGuestDirs(move Move) error {
	entries, err := os.ReadDir(vm.GuestsDir(m.stateDir))
	if errors.Is(err, fs.ErrNotExist) {
		return nil
	}
	for _, entry := range entries {
		dir := filepath.Join(vm.GuestsDir(m.stateDir), entry.Name())
		err = errors.Join(err, move.Relink(dir))
		if label, unread := records.ReadGuestMetadataFile(dir); unread == nil && move.Changes(label.LocalState()) {
			label.Relocated = move.disks(label.Relocated)
			err = errors.Join(err, label.Write(dir))
		}
	}
	return err
}

func (m *Manager) moveDeferred(move Move) error {
	all, err := m.deferred.All()
	for path, entry := range all {
		if err == nil && move.Path(path) != path {
			if err = m.deferred.Set(move.Path(path), &entry); err == nil {
				err = m.deferred.Set(path, nil)
			}
		}
	}
	return err
}
