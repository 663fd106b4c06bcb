package replication

import (
	"context"
	"errors"
	"fmt"
	"sync"

	"vmctl/node/events"
	"vmctl/node/replication/checkpoint"
	"vmctl/node/state"
	"vmctl/vm"
	"vmctl/vm/memory"
)

// alarmTracking is raised when a running dirty page tracker fails, and cleared when QEMU exits.
const alarmTracking = "dirty-tracking-failed"

// dirtyLogCache holds the dirty log of the guest's current QEMU, shared by checkpoints and
// snapshots.
type dirtyLogCache struct {
	guest *state.Guest
	host  *Service

	mu      sync.Mutex
	machine *vm.Machine
	log     *memory.DirtyLog
}

func (s *dirtyLogCache) dirtyLog(m *state.Machine) *memory.DirtyLog {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.machine != m.Machine {
		open := func() (memory.DirtyPageTracker, error) { return m.TrackDirtyPages(s.guest.Layout.RAMPath()) }
		pages := uint64(m.Spec().MemoryFileSize()) / memory.PageSize
		s.machine, s.log = m.Machine, memory.NewDirtyLog(pages, open, func(reason error) { s.onTrackingFailed(m, reason) })
	}
	return s.log
}

func (s *dirtyLogCache) onTrackingFailed(m *state.Machine, reason error) {
	if errors.Is(reason, memory.ErrMissedWrite) {
		reason = errors.Join(reason, m.MarkDirtyTrackingUnreliable())
	}
	name, why := s.guest.Name(), events.JoinLines(reason.Error())
	s.host.Journal.Record(events.Warning, "memory-compared", name, "every checkpoint hashes all memory of the guest from now on: "+why)
	text := fmt.Sprintf("dirty page tracking of %s has failed: %s. Checkpoints hash all of its memory, "+
		"which repairs the replica and lengthens the pauses, until the guest is restarted or migrated. "+
		"Take a new snapshot or backup if you rely on the memory of recent ones", name, why)
	s.host.Alarms.RaiseOrClear(alarmTracking, name, true, text)
}

// videoRAMRefresher returns a function that copies the guest's video memory into its RAM file, or nil
// if the guest has no video memory.
func (s *dirtyLogCache) videoRAMRefresher(m *state.Machine) func(context.Context) error {
	if m.Spec().VideoMemory() == 0 {
		return nil
	}
	log := s.dirtyLog(m)
	written := func(offset int64) { log.MarkDirty(memory.PageRun{First: uint64(offset) / memory.PageSize, Count: 1}) }
	return func(ctx context.Context) error {
		err := m.RefreshVRAMCopy(ctx, s.guest.Layout.RAMPath(), written)
		if errors.Is(err, vm.ErrVideoMemoryUnmapped) {
			return fmt.Errorf("%w: %w", checkpoint.ErrCaptureNotReady, err)
		}
		return err
	}
}
