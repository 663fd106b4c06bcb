package state

import (
	"context"
	"errors"
	"slices"

	"vmctl/node/records"
)

// DeleteDiskFile deletes a disk file and its undo log, at once or when its pool is available again.
func (g *Guest) DeleteDiskFile(path string) error {
	_, err := g.host.Pools.Delete(context.Background(), path)
	return err
}

// DeleteUnusedDiskFiles deletes the files left over from moving disks to other files: the old file
// after a successful move, and the new file after a failed one. No move may be in progress.
func (g *Guest) DeleteUnusedDiskFiles() (err error) {
	unused := g.State().local.Unused
	if len(unused) == 0 { // a disk move lists each file in Unused before creating it, so there are no leftovers
		return nil
	}
	var done, used []string
	for _, d := range g.Spec().Disks {
		used = append(used, g.DiskFile(d).Path)
	}
	st, restoreFiles := g.State(), []string{} // files of a pending restore
	if restore := st.PendingRestore(); restore != nil {
		for _, d := range restore.Disks {
			restoreFiles = append(restoreFiles, d.Path)
		}
		for _, staged := range restore.Staged {
			restoreFiles = append(restoreFiles, staged.From)
		}
	}
	for _, path := range unused {
		if slices.Contains(restoreFiles, path) {
			continue
		}
		// Only the spec of an owner with a lease is certainly current.
		switch shared := g.host.Pools.IsShared(g.host.Pools.Of(path)); {
		case slices.Contains(used, path):
			done = append(done, path)
			continue
		case shared && !st.IsOwner():
			g.Log.Warn("an interrupted operation may have left a volume in a shared pool; delete it unless `vmctl vm show` lists it", "path", path)
			done = append(done, path)
			continue
		case shared && !st.HasLease():
			continue
		}
		if failed := g.DeleteDiskFile(path); failed != nil {
			err = errors.Join(err, failed)
			continue
		}
		done = append(done, path)
	}
	if g.State().removed { // the local state is deleted with the guest
		return err
	}
	return errors.Join(err, g.UpdateLocalState(func(p *records.LocalState) {
		remaining := slices.Clone(p.Unused) // keep entries that were added meanwhile, even duplicates
		for _, path := range done {
			if i := slices.Index(remaining, path); i >= 0 {
				remaining = slices.Delete(remaining, i, i+1)
			}
		}
		p.Unused, p.PausedForRelocation = remaining, false
	}))
}
