package node

import (
	"context"
	"errors"
	"slices"
	"strings"
	"time"

	"vmctl/node/task"
	"vmctl/vm/disk"
	"vmctl/vm/stoporder"
)

const (
	stopOrderInterval  = 5 * time.Second
	mountLookupTimeout = time.Second // for each path, whose storage may be dead
	holdTimeout        = 10 * time.Second
)

// holdStorage keeps each mount that this node uses mounted until the agent and the guests have stopped.
// It runs until ctx is done, because pools and disks are added, and file systems are mounted late.
func (n *Node) holdStorage(ctx context.Context) {
	if manager, ok := n.config.Host.(*systemdManager); !ok || !manager.booted || !manager.isService {
		return
	}
	held, lastProblem := map[string]bool{}, ""
	for ; ctx.Err() == nil; task.Sleep(ctx, stopOrderInterval) {
		var problems error
		for _, path := range n.storagePaths() {
			problems = errors.Join(problems, holdMountOf(ctx, path, held))
		}
		if problems != nil && problems.Error() != lastProblem && ctx.Err() == nil {
			lastProblem = problems.Error()
			n.log.Warn("a shutdown of this host may stop the guests' storage before the guests", "error", problems)
		}
	}
}

func holdMountOf(ctx context.Context, path string, held map[string]bool) error {
	lookup, cancel := context.WithTimeout(ctx, mountLookupTimeout)
	defer cancel()
	point, err := disk.MountPoint(lookup, path)
	if err != nil || held[point] {
		return err
	}
	ctx, cancel = context.WithTimeout(ctx, holdTimeout)
	defer cancel()
	systemd, err := stoporder.Connect(ctx)
	if err != nil {
		return err
	}
	defer systemd.Close()
	err = systemd.Hold(ctx, point)
	held[point] = err == nil
	return err
}

// storagePaths returns the directories and files that the agent needs to move or stop its guests.
func (n *Node) storagePaths() []string {
	paths := []string{n.config.StateDir, n.config.RuntimeDir, n.config.RAMDir}
	for _, location := range n.poolLocations() {
		if dir, ok := strings.CutPrefix(location, "dir:"); ok {
			paths = append(paths, dir)
		}
	}
	for _, g := range n.guests.List() {
		for _, d := range g.Spec().LocalDisks() {
			if path := g.DiskFile(d).Path; g.IsRunning() && n.pools.Of(path) == "" {
				paths = append(paths, path)
			}
		}
	}
	return slices.Compact(slices.Sorted(slices.Values(paths)))
}

// poolLocations maps the name of each pool to its location.
func (n *Node) poolLocations() map[string]string {
	locations := map[string]string{}
	for _, status := range n.pools.Statuses() {
		locations[status.Name] = status.Location
	}
	return locations
}
