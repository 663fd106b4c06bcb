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

// The activity log uses a copy-before-write filter. Before the first write to a cluster, the filter
// sends the old data to the agent, which discards the data and stores one bit. A discard through
// the snapshot-access node unlocks a range, whose writes then bypass the agent.
//
//	top -> intent (copy-before-write) -> low
//	       |  `-> log (NBD client of the agent)
//	unlock (snapshot-access, exported)
//
// A range cannot be locked again, so shrinking the hot set replaces the whole filter.

// ActivityLogReconnectSeconds is how long a write to a locked range waits for an unreachable agent.
// After that the filter lets all writes pass; the guard has removed the log by then.
const IntentDelay = 4

// ErrNoFilter means that the activity log filter can never be installed in this QEMU process.
var ErrNoFilter = errors.New("QEMU lacks the copy-before-write filter")

func (d BlocksDisk) intentPrefix() string { return fmt.Sprintf("intent%d-", d.Number) }
func (d BlocksDisk) logPrefix() string    { return fmt.Sprintf("log%d-", d.Number) }
func (d BlocksDisk) unlock() string       { return fmt.Sprintf("unlock%d", d.Number) }

// InstallFilters gives every disk a new filter with all ranges locked, and returns the exports that
// unlock them. It waits for the writes that have passed the previous filters.
func (t *Tracking) InstallFilters(ctx context.Context) (exports []string, err error) {
	there, err := list(ctx, t.Monitor)
	if err != nil {
		return nil, err
	}
	suffix := rand.Text()[:8]
	inserted := false
	defer func() {
		for _, d := range t.Disks {
			if !inserted { // or each retry leaks two nodes; QEMU rejects missing or busy ones
				_ = d.do(ctx, "blockdev-del", object{"node-name": d.intentPrefix() + suffix})
				_ = d.do(ctx, "blockdev-del", object{"node-name": d.logPrefix() + suffix})
			}
		}
	}()
	var options []object
	for _, d := range t.Disks {
		if there[First(d.Number).Low].Name == "" {
			return nil, fmt.Errorf("%w: the guest was started by an earlier version of vmctl", ErrNoFilter)
		}
		if err := errors.Join(d.removeUnlock(ctx, there), t.addFilter(ctx, d, suffix)); err != nil {
			return nil, fmt.Errorf("add the activity log filter of disk %s: %w", d.Name, err)
		}
		options = append(options, d.raw(First(d.Number).Top, d.intentPrefix()+suffix))
	}
	if err := t.Monitor.Execute(ctx, "blockdev-reopen", object{"options": options}, nil); err != nil {
		return nil, fmt.Errorf("insert the activity log filters: %w", err)
	}
	inserted = true
	for _, d := range t.Disks {
		if err := errors.Join(d.removeFilters(ctx, there), t.addUnlock(ctx, d, suffix)); err != nil {
			return nil, fmt.Errorf("replace the activity log filter of disk %s: %w", d.Name, err)
		}
		exports = append(exports, d.unlock())
	}
	return exports, nil
}

func (t *Tracking) addFilter(ctx context.Context, d BlocksDisk, suffix string) error {
	err := d.do(ctx, "blockdev-add", object{
		"driver": "nbd", "node-name": d.logPrefix() + suffix, "export": d.Name, "reconnect-delay": IntentDelay,
		"server": object{"type": "unix", "path": t.Intent}, "discard": "ignore",
	})
	if err != nil {
		return err
	}
	err = d.do(ctx, "blockdev-add", d.common(object{
		"driver": "copy-before-write", "node-name": d.intentPrefix() + suffix, "file": First(d.Number).Low,
		"target": d.logPrefix() + suffix, "on-cbw-error": "break-snapshot",
	}))
	return unlisted(err)
}

func (t *Tracking) addUnlock(ctx context.Context, d BlocksDisk, suffix string) error {
	err := d.do(ctx, "blockdev-add", object{"driver": "snapshot-access", "node-name": d.unlock(), "file": d.intentPrefix() + suffix, "discard": "unmap"})
	if err != nil {
		return unlisted(err)
	}
	if err := d.serve(ctx, t.Export); err != nil {
		return err
	}
	return d.do(ctx, "block-export-add", object{"type": "nbd", "id": d.unlock(), "node-name": d.unlock(), "name": d.unlock(), "writable": true})
}

// wrapUnsupported wraps err in ErrNoFilter if QEMU was built without the driver or option, as on
// RHEL.
func unlisted(err error) error {
	if err != nil && slices.ContainsFunc([]string{"is not whitelisted", "does not accept value", "is unexpected"}, func(text string) bool { return strings.Contains(err.Error(), text) }) {
		return fmt.Errorf("%w: %w", ErrNoFilter, err)
	}
	return err
}

// RemoveFilters removes all activity log filters, including those left by an earlier agent.
func (t *Tracking) RemoveFilters(ctx context.Context) error {
	there, err := list(ctx, t.Monitor)
	if err != nil {
		return err
	}
	for _, d := range t.Disks {
		if len(withPrefix(there, d.logPrefix())) == 0 {
			continue
		}
		nodes := First(d.Number)
		err := d.removeUnlock(ctx, there)
		if err == nil {
			err = d.do(ctx, "blockdev-reopen", object{"options": []object{d.raw(nodes.Top, nodes.Low)}})
		}
		if err == nil {
			err = d.removeFilters(ctx, there)
		}
		if err != nil {
			return fmt.Errorf("remove the activity log filter of disk %s: %w", d.Name, err)
		}
	}
	return nil
}

func (d BlocksDisk) removeUnlock(ctx context.Context, there map[string]node) error {
	if there[d.unlock()].Name == "" {
		return nil
	}
	if _, err := d.endExports(ctx, func(id, _ string) bool { return id == d.unlock() }); err != nil {
		return err
	}
	return d.do(ctx, "blockdev-del", object{"node-name": d.unlock()})
}

// removeFilters deletes the disk's filter nodes that are listed in graph. None of them may still be
// in use.
func (d BlocksDisk) removeFilters(ctx context.Context, there map[string]node) error {
	for _, name := range slices.Concat(withPrefix(there, d.intentPrefix()), withPrefix(there, d.logPrefix())) {
		if err := d.do(ctx, "blockdev-del", object{"node-name": name}); err != nil {
			return err
		}
	}
	return nil
}

func withPrefix(there map[string]node, prefix string) []string {
	return slices.DeleteFunc(slices.Sorted(maps.Keys(there)), func(name string) bool { return !strings.HasPrefix(name, prefix) })
}
