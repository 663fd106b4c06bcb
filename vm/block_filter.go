package vm

import (
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"maps"
	"slices"
	"strings"
)

// The activity log records which disk ranges may have been written, so that a resync after a crash
// compares only those. QEMU feeds the log through a copy-before-write filter. Every range starts
// out locked: before the first write to a cluster, the filter sends the old data to the agent,
// which discards the data and stores one bit. The agent unlocks a range by discarding it through
// the snapshot-access node. Writes to an unlocked range bypass the agent.
//
//	mirror job's source -> intent (copy-before-write) -> low
//	                       |  `-> log (NBD client of the agent)
//	                unlock (snapshot-access, exported)
//
// QEMU cannot lock a range again. To shrink the set of unlocked ranges, the agent therefore
// replaces the whole filter.

// ActivityLogReconnectSeconds is how long a guest write waits for an unreachable agent to record it
// in the activity log. After that time QEMU lets all writes pass unrecorded. That is safe because
// the guard deletes the log sooner, so no resync relies on an incomplete log.
const ActivityLogReconnectSeconds = 4

// ErrNoActivityLogFilter means that the activity log filter can never be installed in this QEMU
// process.
var ErrNoActivityLogFilter = errors.New("QEMU lacks the copy-before-write filter")

func (d BlockDevice) intentPrefix() string { return fmt.Sprintf("intent%d-", d.SlotNumber) }
func (d BlockDevice) logPrefix() string    { return fmt.Sprintf("log%d-", d.SlotNumber) }
func (d BlockDevice) unlockNode() string   { return fmt.Sprintf("unlock%d", d.SlotNumber) }

// InstallActivityLogFilters gives every disk a new activity log filter: a block node that reports
// the first write to each range to the agent. It waits for in-flight writes that went through the
// previous filters. It returns one NBD export per disk. Discarding a range on that export tells the
// filter not to report writes to the range.
func (t *DiskWriteTracker) InstallActivityLogFilters(ctx context.Context) (unlockExports []string, err error) {
	graph, err := queryBlockNodes(ctx, t.Monitor)
	if err != nil {
		return nil, err
	}
	suffix := rand.Text()[:8]
	inserted := false
	defer func() {
		for _, d := range t.Disks {
			if !inserted { // delete the new nodes, or each failed attempt would leak two; errors about missing or busy nodes are harmless
				_ = d.execute(ctx, "blockdev-del", qmpObject{"node-name": d.intentPrefix() + suffix})
				_ = d.execute(ctx, "blockdev-del", qmpObject{"node-name": d.logPrefix() + suffix})
			}
		}
	}()
	var options []qmpObject
	for _, d := range t.Disks {
		if graph[InitialBlockNodes(d.SlotNumber).BelowFilter].Name == "" {
			return nil, fmt.Errorf("%w: the guest was started by an earlier version of vmctl", ErrNoActivityLogFilter)
		}
		if err := errors.Join(d.removeUnlock(ctx, graph), t.addFilter(ctx, d, suffix)); err != nil {
			return nil, fmt.Errorf("add the activity log filter of disk %s: %w", d.Name, err)
		}
		options = append(options, d.rawNode(d.mirrorSource(graph), d.intentPrefix()+suffix))
	}
	if err := t.Monitor.Execute(ctx, "blockdev-reopen", qmpObject{"options": options}, nil); err != nil {
		return nil, fmt.Errorf("insert the activity log filters: %w", err)
	}
	inserted = true
	for _, d := range t.Disks {
		if err := errors.Join(d.removeFilters(ctx, graph), t.addUnlock(ctx, d, suffix)); err != nil {
			return nil, fmt.Errorf("replace the activity log filter of disk %s: %w", d.Name, err)
		}
		unlockExports = append(unlockExports, d.unlockNode())
	}
	return unlockExports, nil
}

func (t *DiskWriteTracker) addFilter(ctx context.Context, d BlockDevice, suffix string) error {
	err := d.execute(ctx, "blockdev-add", qmpObject{
		"driver": "nbd", "node-name": d.logPrefix() + suffix, "export": d.Name, "reconnect-delay": ActivityLogReconnectSeconds,
		"server": qmpObject{"type": "unix", "path": t.ActivityLogSocket}, "discard": "ignore",
	})
	if err != nil {
		return err
	}
	err = d.execute(ctx, "blockdev-add", d.withCommonOptions(qmpObject{
		"driver": "copy-before-write", "node-name": d.intentPrefix() + suffix, "file": InitialBlockNodes(d.SlotNumber).BelowFilter,
		"target": d.logPrefix() + suffix, "on-cbw-error": "break-snapshot",
	}))
	return wrapUnsupported(err)
}

func (t *DiskWriteTracker) addUnlock(ctx context.Context, d BlockDevice, suffix string) error {
	err := d.execute(ctx, "blockdev-add", qmpObject{"driver": "snapshot-access", "node-name": d.unlockNode(), "file": d.intentPrefix() + suffix, "discard": "unmap"})
	if err != nil {
		return wrapUnsupported(err)
	}
	if err := d.ensureNBDServer(ctx, t.NBDSocket); err != nil {
		return err
	}
	return d.execute(ctx, "block-export-add", qmpObject{"type": "nbd", "id": d.unlockNode(), "node-name": d.unlockNode(), "name": d.unlockNode(), "writable": true})
}

// wrapUnsupported wraps err in ErrNoActivityLogFilter if QEMU was built without the driver or
// option, as on RHEL.
func wrapUnsupported(err error) error {
	if err != nil && slices.ContainsFunc([]string{"is not whitelisted", "does not accept value", "is unexpected"}, func(text string) bool { return strings.Contains(err.Error(), text) }) {
		return fmt.Errorf("%w: %w", ErrNoActivityLogFilter, err)
	}
	return err
}

// RemoveActivityLogFilters removes all activity log filters, including those left by an earlier
// agent.
func (t *DiskWriteTracker) RemoveActivityLogFilters(ctx context.Context) error {
	graph, err := queryBlockNodes(ctx, t.Monitor)
	if err != nil {
		return err
	}
	for _, d := range t.Disks {
		if err := d.removeActivityLogFilter(ctx, graph); err != nil {
			return fmt.Errorf("remove the activity log filter of disk %s: %w", d.Name, err)
		}
	}
	return nil
}

func (d BlockDevice) removeActivityLogFilter(ctx context.Context, graph map[string]blockNodeInfo) error {
	if len(nodesWithPrefix(graph, d.logPrefix())) == 0 {
		return nil
	}
	if err := d.removeUnlock(ctx, graph); err != nil {
		return err
	}
	unfiltered := d.rawNode(d.mirrorSource(graph), InitialBlockNodes(d.SlotNumber).BelowFilter)
	if err := d.execute(ctx, "blockdev-reopen", qmpObject{"options": []qmpObject{unfiltered}}); err != nil {
		return err
	}
	return d.removeFilters(ctx, graph)
}

func (d BlockDevice) removeUnlock(ctx context.Context, graph map[string]blockNodeInfo) error {
	if graph[d.unlockNode()].Name == "" {
		return nil
	}
	if _, err := d.removeExports(ctx, func(id, _ string) bool { return id == d.unlockNode() }); err != nil {
		return err
	}
	return d.execute(ctx, "blockdev-del", qmpObject{"node-name": d.unlockNode()})
}

// removeFilters deletes the disk's activity log filters, and their NBD client nodes, that are
// listed in graph. None of them may still be in use.
func (d BlockDevice) removeFilters(ctx context.Context, graph map[string]blockNodeInfo) error {
	for _, name := range slices.Concat(nodesWithPrefix(graph, d.intentPrefix()), nodesWithPrefix(graph, d.logPrefix())) {
		if err := d.execute(ctx, "blockdev-del", qmpObject{"node-name": name}); err != nil {
			return err
		}
	}
	return nil
}

func nodesWithPrefix(graph map[string]blockNodeInfo, prefix string) []string {
	return slices.DeleteFunc(slices.Sorted(maps.Keys(graph)), func(name string) bool { return !strings.HasPrefix(name, prefix) })
}
