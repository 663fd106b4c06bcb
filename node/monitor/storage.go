package monitor

import (
	"context"
	"fmt"
	"maps"
	"path/filepath"
	"slices"
	"strings"
	"time"

	"vmctl/node/events"
	"vmctl/node/pool"
	"vmctl/node/task"
	"vmctl/vm/disk"
	"vmctl/vm/logfile"
	"vmctl/vm/specs"
	"vmctl/vm/wait"
)

// logTrimInterval is how often the size of guest logs is checked. A guest controls how much it
// writes to its console and must not be able to fill the host's disk.
const logTrimInterval = 5 * time.Second

// trimGuestLogs limits the size of the serial and QEMU logs until ctx is done.
func (m *Monitor) trimGuestLogs(ctx context.Context) {
	failed := map[string]bool{} // paths whose failure is already logged
	task.Every(ctx, logTrimInterval, func() {
		for _, g := range m.Guests.List() {
			for _, path := range []string{g.Layout.SerialLogPath(), g.Layout.QEMULogPath()} {
				err := logfile.Rotate(path, logfile.MaxSize)
				if err != nil && !failed[path] {
					g.Log.Warn("cannot limit the size of a guest log", "error", err)
				}
				failed[path] = err != nil
			}
		}
	})
}

const (
	// alarmDiskLow is active while a file system with guest disks is low on space. It warns before
	// guests are paused and replicas become outdated for lack of space.
	alarmDiskLow       = "disk-low"
	spaceCheckInterval = time.Second
	// maxLowSpaceThreshold caps the alarm threshold on large file systems.
	maxLowSpaceThreshold = 10 << 30
)

// isSpaceLow reports whether free space is below 5% of total, capped at maxLowSpaceThreshold. If
// space was already low, the threshold is 20% higher so that the alarm does not flap.
func isSpaceLow(free, total int64, wasLow bool) bool {
	threshold := min(total/20, maxLowSpaceThreshold)
	if wasLow {
		threshold += threshold / 5
	}
	return free < threshold
}

// watchSpace updates alarmDiskLow until ctx is done.
func (m *Monitor) watchSpace(ctx context.Context) {
	low := map[string]bool{}
	task.Every(ctx, spaceCheckInterval, func() {
		var texts []string
		for _, space := range disk.SpaceByFileSystem(ctx, m.diskDirectories(), spaceCheckInterval) { // writers to a failed directory report its error
			shortage := spaceShortage(space, m.Guests.OwedBytes(space.Dir), low[space.Dir])
			low[space.Dir] = shortage != ""
			if shortage != "" {
				texts = append(texts, shortage)
			}
		}
		text := strings.Join(texts, ", and ") + ". When it is full, guests that write are paused, and replicas on this node become outdated"
		m.Alarms.RaiseOrClear(alarmDiskLow, "", len(texts) > 0, text)
	})
}

// spaceShortage describes a file system that is low on space, or returns "". The bytes that disks owe for shared blocks count as taken.
func spaceShortage(space disk.DirSpace, owed int64, wasLow bool) string {
	if !isSpaceLow(space.Free-owed, space.Total, wasLow) {
		return ""
	}

	inMiB := func(bytes int64) specs.Size { return specs.Size(bytes) / specs.MiB * specs.MiB }
	if inMiB(owed) == 0 {
		return fmt.Sprintf("only %v of %v are free at %s", inMiB(space.Free), inMiB(space.Total), space.Dir)
	}
	return fmt.Sprintf("%v of %v are free at %s, but disks need %v to overwrite the blocks that they share",
		inMiB(space.Free), inMiB(space.Total), space.Dir, inMiB(owed))
}

// diskDirectories returns the directories that hold guest disks:
// the state directory and the directories of disks stored elsewhere.
func (m *Monitor) diskDirectories() []string {
	dirs := []string{m.StateDir, pool.LocalDir(m.StateDir)}
	for _, g := range m.Guests.List() {
		for _, d := range g.State().LocalState().DiskFiles() {
			if !disk.IsHostDevice(d.Path) {
				dirs = append(dirs, filepath.Dir(d.Path))
			}
		}
	}
	return append(dirs, slices.Sorted(maps.Values(m.pools.SharedDirs()))...)
}

const (
	// alarmPoolUnavailable is active while the storage of a pool is not mounted, has failed or hangs.
	alarmPoolUnavailable = "pool-unavailable"
	poolCheckInterval    = 5 * time.Second
)

// watchPools checks the storage pools until ctx is done.
func (m *Monitor) watchPools(ctx context.Context) {
	defer task.Start(ctx, m.deleteDeferredDisks)()
	for last := ""; ctx.Err() == nil; wait.Sleep(ctx, poolCheckInterval) {
		var problems []string
		for _, s := range m.pools.Refresh(ctx) {
			if s.Problem != "" && !m.holdsDatabase(ctx, s.Name) { // the lease core reports a failed database
				problems = append(problems, fmt.Sprintf("pool %s is unavailable: %s", s.Name, s.Problem))
			}
		}
		text := strings.Join(problems, "; ")
		if ctx.Err() == nil {
			m.Alarms.RaiseOrClear(alarmPoolUnavailable, "", text != "", text)
		}
		if state := "checked " + text; state != last {
			last = state
			m.Peers.TriggerSync()
		}
	}
}

func (m *Monitor) holdsDatabase(ctx context.Context, name string) bool {
	if name != specs.LocalPool || m.pools.IsDetached(name) {
		return false
	}
	own, err := pool.OwnMountOfLocal(ctx, m.StateDir)
	return err == nil && own == ""
}

// deleteDeferredDisks deletes the disks that wait for their pool, until ctx is done.
func (m *Monitor) deleteDeferredDisks(ctx context.Context) {
	task.Every(ctx, poolCheckInterval, func() {
		deleted, err := m.pools.DeleteDeferred(ctx, func() []string { return m.Guests.UsedDiskPaths("") })
		for _, path := range deleted {
			m.Journal.Record(events.Info, "file-deleted", "", path+" is deleted, now that its pool is back")
		}
		if err != nil {
			m.Journal.RecordThrottled(events.Warning, "files-left", "", "cannot delete a disk whose pool is back; will retry: "+events.JoinLines(err.Error()))
		}
	})
}
