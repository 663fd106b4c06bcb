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
			dir, free, total := space.Dir, space.Free, space.Total
			if low[dir] = isSpaceLow(free, total, low[dir]); low[dir] {
				texts = append(texts, fmt.Sprintf("only %v of %v are free at %s",
					specs.Size(free)/specs.MiB*specs.MiB, specs.Size(total)/specs.MiB*specs.MiB, dir))
			}
		}
		text := strings.Join(texts, ", and ") + ". When it is full, guests that write are paused, and replicas on this node become outdated"
		m.Alarms.RaiseOrClear(alarmDiskLow, "", len(texts) > 0, text)
	})
}

// diskDirectories returns the directories that hold guest disks:
// the state directory and the directories of disks stored elsewhere.
func (m *Monitor) diskDirectories() []string {
	dirs := []string{m.StateDir}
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
			if s.Problem != "" && s.Name != specs.LocalPool { // the lease core reports a failed state directory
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
