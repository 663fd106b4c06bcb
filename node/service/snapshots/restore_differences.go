package snapshots

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"vmctl/node/api"
	"vmctl/node/guest"
	"vmctl/node/records"
	"vmctl/node/replication/ledger"
	"vmctl/node/state"
	"vmctl/snapshot"
	"vmctl/vm"
	"vmctl/vm/specs"
)

// A restore finds the differences between the disks and the snapshot twice: while the guest runs, so that most data is ready
// before its pause, and again when it can write no more.

// differences holds where a guest's disks may differ from a snapshot. Any disk without an entry may differ everywhere.
type differences struct {
	chunks ledger.ChunksByDisk
	data   map[string]int64 // the snapshot's bytes in those chunks that are no holes
}

// estimateDifferences returns the differences of the guest's present state, as far as they are known.
func (r *Restorer) estimateDifferences(ctx context.Context, j *revertJob) (found differences, err error) {
	if j.options.Full {
		return found, nil
	}

	err = j.guest.Step(func() (err error) {
		found.chunks, _, err = r.findDifferences(ctx, j, vm.StateRunning, vm.StatePaused)
		return err
	})
	if err != nil {
		j.guest.Log.Info("the restore writes the entire disks", "reason", err)
		return differences{}, context.Cause(ctx)
	}

	found.chunks = found.chunks.Coarsened()
	found.data = map[string]int64{}
	for _, d := range j.snap.Disks {
		found.data[d.Name], err = j.snap.store.DiskDataSizeIn(ctx, j.snap.Key, d.Name, found.chunks[d.Name].Ranges(d.Size))
		if err != nil {
			return found, err
		}
	}
	return found, nil
}

// findDifferences compares a capture of the guest with the snapshot. It also returns the guest's QEMU, which must be in one of the
// run states, or nil. It must be called within a step.
func (r *Restorer) findDifferences(ctx context.Context, j *revertJob, runStates ...vm.RunState) (ledger.ChunksByDisk, *state.Machine, error) {
	g := j.guest
	if len(g.Spec().LocalDisks()) == 0 {
		return nil, nil, nil
	}
	m, err := g.WaitForStart(ctx)
	if err != nil {
		return nil, nil, err
	}
	err = checkComparable(ctx, g, m, runStates)
	if err != nil {
		return nil, nil, err
	}

	options := captureOptions{SnapshotOptions: api.SnapshotOptions{NoMemory: true, Passing: true, Quiesce: new(false)}}
	request, captured, err := r.snapshots.captureInStep(ctx, g, j.snap.store, options)
	if err != nil {
		return nil, nil, err
	}
	ranges := j.snap.store.DiskDifferences(ctx, request, j.snap.Snapshot)
	err = errors.Join(captured.CheckValid(), captured.Close(ctx))
	if err != nil {
		return nil, nil, err
	}

	found := ledger.ChunksByDisk{}
	for _, d := range withoutDisks(g.Spec(), j.leaving).LocalDisks() {
		differing, isKnown := ranges[d.Name]
		mayBeWritten := d.IsFirmwareOrTPM() || (m == nil && g.WatchForWriters(d)() != nil) // by the agent, or by another program
		if !isKnown || mayBeWritten {
			continue
		}

		var chunks ledger.DiskChunkBitmap
		for _, run := range differing {
			chunks.Add(run.Start, run.Len())
		}
		found[d.Name] = chunks
	}
	return found, m, nil
}

// runStateTimeout keeps a QEMU that hangs from preventing its guest's restore.
const runStateTimeout = 10 * time.Second

// checkComparable fails if the disks may have changes that nothing has tracked, or if something else may continue the guest.
func checkComparable(ctx context.Context, g *guest.Guest, m *state.Machine, runStates []vm.RunState) error {
	now := g.State()
	health := now.DiskHealth()
	switch {
	case now.LocalState().Restore != nil:
		return errors.New("another restore has not ended")
	case now.LocalState().DiskFailure != "" || now.LocalState().StoragePause || health.Failure != "" || health.Stalled:
		return errors.New("its storage has failed or hangs")
	case m == nil:
		return nil
	}

	ctx, cancel := context.WithTimeout(ctx, runStateTimeout)
	defer cancel()
	runState, err := guest.EffectiveRunState(ctx, m)
	if err == nil && !slices.Contains(runStates, runState) {
		return fmt.Errorf("it is %s", runState)
	}
	return err
}

// completeDifferences pauses the guest, and adds what it has written since the estimate to the plan and its patches. It returns the
// QEMU that must not run again, or nil. It must be called within the step that commits the restore.
func (r *Restorer) completeDifferences(ctx context.Context, j *revertJob, to diskPlan, plan *records.PendingRestore) (*state.Machine, error) {
	g := j.guest
	_, err := r.pause(ctx, g)
	if err != nil {
		return nil, err
	}
	final, m, err := r.findDifferences(ctx, j, vm.StatePaused)
	if err != nil {
		return nil, changedMeanwhile(g, err)
	}

	for name, chunks := range final {
		chunks.Union(to.known.chunks[name])
		final[name] = chunks
	}
	final = final.Coarsened()
	plan.Differences = final.Encode()

	err = completePatches(ctx, j, to, final)
	if err != nil {
		return nil, err
	}
	err = checkComparable(ctx, g, m, []vm.RunState{vm.StatePaused})
	if err != nil {
		return nil, changedMeanwhile(g, err)
	}
	return m, nil
}

func changedMeanwhile(g *guest.Guest, cause error) error {
	return api.Errorf(api.Conflict, "restore %s: cannot tell what has been written to its disks meanwhile: %v", g.Name(), cause).
		WithHint("Nothing was restored. Try again.")
}

// isWorthPatching reports whether a disk can be restored in place, with fewer writes than a new file takes. A patch is written twice.
func (known differences) isWorthPatching(d snapshot.Disk, file vm.DiskFile, snapshotBytes int64) bool {
	_, isKnown := known.chunks[d.Name]
	return isKnown && file.Format == specs.FormatRaw && 2*known.data[d.Name] <= min(d.Size, snapshotBytes)
}
