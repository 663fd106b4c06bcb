package backup

import (
	"cmp"
	"context"
	"slices"
	"sync"
	"time"

	"vmctl/node/api"
	"vmctl/node/guest"
	"vmctl/node/records"
	"vmctl/node/service/snapshots"
	"vmctl/node/state"
	"vmctl/snapshot"
	"vmctl/snapshot/repository"
	"vmctl/store/sparse"
	"vmctl/vm/wait"
)

const (
	finishPollInterval = 200 * time.Millisecond
	// startPatience is how long FinishRestore waits for a guest that should run and does not. Nothing streams its disks meanwhile.
	startPatience = 10 * time.Second
	// maxLostRanges limits the list of one disk, because all nodes store it in the guest's record.
	maxLostRanges = 256
)

// servedRestore is an instant restore whose disks this agent serves.
type servedRestore struct {
	guest     *guest.Guest
	source    string
	disks     []*snapshot.InstantRestoreDisk
	finishing sync.Mutex // held by FinishRestore

	mu   sync.Mutex
	lost []records.LostRange // as in the record, which ends with the restore
}

// beginServing returns the disks of a restore. FinishRestore finds them until end is called.
func (ir *InstantRestorer) beginServing(g *guest.Guest, from records.InstantRestore, onStall func(disk string, cause error),
) (_ []*snapshot.InstantRestoreDisk, end func()) {
	served := &servedRestore{guest: g, source: from.Target, lost: from.Lost}
	for _, d := range from.Disks {
		export := &snapshot.InstantRestoreDisk{
			Disk:        snapshot.Disk{Name: d.Name, Size: d.Size},
			SnapshotKey: from.Key,
			OnStall:     func(cause error) { onStall(d.Name, cause) },
			OpenStore:   func(ctx context.Context) (*snapshot.Store, error) { return ir.repos.OpenTargetStore(ctx, from.Target) },
		}
		// Another site chooses the ID of a point, so that ID must not select any of this site's snapshots.
		_, err := ir.repos.catalog.target(from.Target)
		if err == nil {
			export.OpenCopy = func(ctx context.Context) (*repository.SnapshotStreamReader, error) {
				return ir.spares.openCopy(ctx, from.Backup, d.Name)
			}
		}
		served.disks = append(served.disks, export)
	}

	ir.served.Store(g.ID, served)
	return served.disks, func() { ir.served.CompareAndDelete(g.ID, served) }
}

// FinishRestore completes an instant restore. Losses are accepted only while it runs, so that no later fault turns into zeroes unseen.
func (ir *InstantRestorer) FinishRestore(ctx context.Context, guestName string, o api.FinishRestoreOptions, progress func(api.BackupProgress),
) (work api.BackupProgress, _ error) {
	g, err := ir.OwnedGuest(guestName)
	if err != nil {
		return work, err
	}
	op := "finish the restore of " + g.Name()
	work.SnapshotProgress = api.SnapshotProgress{VM: g.Name(), Phase: api.BackupCopying}

	ctx, fail := context.WithCancelCause(ctx)
	defer fail(nil)
	var served *servedRestore
	var waitedForStart time.Duration
	for isStreaming(g) {
		if g.IsRemoved() || !g.IsOwner() {
			return work, targetError(op, errNotOwner)
		}

		switch g.State().Lifecycle() {
		case state.StartPending, state.Failed:
			waitedForStart += finishPollInterval
		case state.Running:
			waitedForStart = 0
		}
		if waitedForStart > startPatience {
			return work, api.Errorf(api.Conflict, "%s: its disks are not streamed while it waits to start", op).
				WithHint("`vmctl status` says why it waits. Let it start, or run `vmctl vm stop %s`, and try again.", g.Name())
		}

		current, isServed := ir.served.Load(g.ID)
		if isServed && current != served { // serving begins anew after a failure
			served = current.(*servedRestore)
			withdraw, err := served.permit(ctx, o, fail)
			if err != nil {
				return work, targetError(op, err)
			}
			defer withdraw()
		}

		work.Progress = g.State().InstantRestoreProgress()
		progress(work)
		if !wait.Sleep(ctx, finishPollInterval) {
			return work, targetError(op, context.Cause(ctx))
		}
	}

	if served != nil {
		work.Place = served.source
		work.Lost = snapshots.ListLosses(served.losses())
	}
	work.Phase, work.Progress = api.SnapshotDone, 1
	return work, nil
}

func isStreaming(g *guest.Guest) bool {
	from := g.State().Record().InstantRestore
	return from != nil && !from.Complete
}

// permit sets the disks' loss policies. fail is told of a loss that is not accepted, or cannot be recorded.
func (s *servedRestore) permit(ctx context.Context, o api.FinishRestoreOptions, fail func(error)) (withdraw func(), _ error) {
	if !s.finishing.TryLock() {
		return nil, api.Errorf(api.Conflict, "another command is already finishing it")
	}
	withdraw = func() {
		for _, disk := range s.disks {
			disk.SetLossPolicy(nil)
		}
		s.finishing.Unlock()
	}

	for _, disk := range s.disks {
		outage := disk.Probe(ctx)
		if outage != nil && (!o.AcceptLoss || !o.Force || ctx.Err() != nil) {
			withdraw()
			return nil, api.Errorf(api.Unsafe, "its source in %s cannot be opened: %s", s.source, oneLine(outage)).
				WithHint("Make it available again. If it is gone for good, --accept-loss --force gives up all data that has not been streamed yet.")
		}

		accept := func(lost sparse.Ranges, doubt error) error {
			err := s.accept(disk.Disk.Name, lost, doubt, o)
			if err != nil {
				fail(err)
			}
			return err
		}
		disk.SetLossPolicy(&snapshot.LossPolicy{Accept: accept, IsAbandoned: outage != nil})
	}
	return withdraw, nil
}

// accept stores lost ranges before QEMU reads them as zeroes, so that the list survives a power cut.
func (s *servedRestore) accept(diskName string, lost sparse.Ranges, doubt error, o api.FinishRestoreOptions) error {
	if doubt != nil && !o.Force {
		return snapshots.ExplainUnreachableSpare(doubt)
	}
	if !o.AcceptLoss {
		return api.Errorf(api.Failed, "no intact copy was found of %d bytes of %s at offset %d", lost[0].Len(), diskName, lost[0].Start).
			WithHint("Connect any host, target or site that has a copy. --accept-loss continues with zeroes, and lists all lost ranges.")
	}

	s.mu.Lock()
	defer s.mu.Unlock()
	losses := lossesOf(s.lost)
	losses[diskName] = joinNearest(losses[diskName].Union(lost), maxLostRanges)
	var next []records.LostRange
	for _, r := range snapshots.ListLosses(losses) {
		next = append(next, records.LostRange{Disk: r.Part, Offset: r.Offset, Length: r.Length})
	}
	if slices.Equal(next, s.lost) {
		return nil
	}

	err := s.guest.UpdateRecord(func(r *records.Guest) {
		if r.InstantRestore != nil {
			from := *r.InstantRestore
			from.Lost = next
			r.InstantRestore = &from
		}
	})
	if err == nil {
		s.lost = next
	}
	return err
}

func (s *servedRestore) losses() snapshot.Losses {
	s.mu.Lock()
	defer s.mu.Unlock()

	return lossesOf(s.lost)
}

func lossesOf(list []records.LostRange) snapshot.Losses {
	losses := snapshot.Losses{}
	for _, r := range list {
		losses[r.Disk] = losses[r.Disk].Append(r.Offset, r.Offset+r.Length)
	}
	return losses
}

// joinNearest closes the smallest gaps until at most limit ranges are left.
func joinNearest(ranges sparse.Ranges, limit int) sparse.Ranges {
	if len(ranges) <= limit {
		return ranges
	}

	var gaps []sparse.Range
	for i, r := range ranges[1:] {
		gaps = append(gaps, sparse.Between(ranges[i].End, r.Start))
	}
	slices.SortFunc(gaps, func(a, b sparse.Range) int { return cmp.Compare(a.Len(), b.Len()) })
	return ranges.Union(sparse.Merge(gaps[:len(ranges)-limit]))
}
