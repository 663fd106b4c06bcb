package dr

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"time"

	"vmctl/node/api"
	"vmctl/node/events"
	"vmctl/node/offsite"
	"vmctl/node/operation"
	"vmctl/node/records"
	"vmctl/node/service"
	"vmctl/node/service/snapshots"
	"vmctl/snapshot"
	"vmctl/vm/disk"
	"vmctl/vm/specs"
)

const stageRetryDelay = 3 * time.Second

// followClaim takes this site through the stages of the claim in force, until ctx is done.
func (w *worker) followClaim(ctx context.Context) {
	var retryAt time.Time
	var failed offsite.Claim
	_ = w.until(ctx, func(st standing, now workerState) (bool, error) {
		if st.progress != nil {
			w.shareProblem(st, now)
		}
		if time.Now().Before(retryAt) && st.claim.Compare(failed) == 0 || w.responsibleNode(st) != w.Node || !w.Peers.IsTrusted() {
			return false, nil
		}
		var err error
		switch {
		case st.mustStop():
			_, err = w.Power.Act(ctx, w.id, api.Kill, api.LifecycleOptions{})
		case st.claim.IsOwn && st.claim.Stage < offsite.Held:
			if err = w.takeOver(ctx, st); errors.Is(err, errPointAwaited) {
				return false, nil
			} else if err != nil && ctx.Err() == nil {
				w.decline(takeoverID(st.claim.Tenure), service.Prefixed("take "+st.name()+" over", err))
			}
		case !st.claim.IsOwn && st.claim.Stage == offsite.Known:
			if err = w.release(ctx, st); errors.Is(err, errLeaseAwaited) {
				return false, nil
			}
		case st.claim.IsFenced() && st.source != nil && st.guest != nil:
			err = w.removeMoved(ctx, st)
		}
		if w.report(ctx, ofStage, err); err != nil {
			retryAt, failed = time.Now().Add(stageRetryDelay), st.claim
		}
		return false, nil
	})
}

func (w *worker) shareProblem(st standing, now workerState) {
	text := now.problem()
	if text == "" && now.session != nil && now.session.Theirs().Problem != "" {
		text = "site " + st.claim.Site + ": " + plain(now.session.Theirs().Problem)
	}
	if text != st.progress.Problem {
		_ = w.updateProgress(w.id, func(p *progress) { p.Problem = text }) // the next tick tries again
	}
}

func takeoverID(tenure offsite.Tenure) string { return fmt.Sprint("generation ", tenure.Generation) }

func (w *worker) decline(id string, reason error) {
	w.update(func(now *workerState) { now.declined, now.reason = id, api.AsError(reason) })
}

// advance stores a later stage of a claim, unless another generation has begun meanwhile.
func (w *worker) advance(claim offsite.Claim, stage offsite.Stage) error {
	w.claimMu.Lock()
	defer w.claimMu.Unlock()
	st, err := w.standingOf(w.id)
	if err == nil && !st.claim.Tenure.Is(claim.Tenure) {
		err = fmt.Errorf("generation %d has begun meanwhile", st.claim.Tenure.Generation)
	}
	if err != nil {
		return err
	}
	return w.storeClaim(w.id, claim.At(stage))
}

// release follows another site's tenure. Unless this site has handed the guest over, it keeps the guest's disks.
func (w *worker) release(ctx context.Context, st standing) error {
	claim, g := st.claim, st.guest
	if st.hasOwnGuest() {
		claim.Former = new(g.State().Record().OwnSpec())
	}
	switch {
	case claim.Tenure.HandoverPoint != "" && st.source != nil:
		if err := w.importHandoverPoint(ctx, st); err != nil { // the next transfer is larger, and the former guest stays
			w.Log.Warn("cannot add the point of a handover to the site's history", "guest", w.id, "error", err)
		}
	case claim.Tenure.HandoverPoint == "" && st.hasOwnGuest():
		name, err := w.keepDisks(ctx, st)
		if err != nil {
			return err
		}
		text := fmt.Sprintf("%s is stopped, because another site has taken it over; snapshot %s keeps what it has written here", g.Name(), name)
		w.Journal.Record(events.Warning, "dr-released", g.Name(), text)
	}
	if w.readInbox(ctx, st); ctx.Err() != nil {
		return ctx.Err()
	}
	return w.advance(claim, offsite.Released)
}

var errLeaseAwaited = errors.New("nobody has confirmed yet that this node has the guest's latest disks")

// keepDisks takes a snapshot of the former guest. Without a lease, a failover may have outdated this node's disks.
func (w *worker) keepDisks(ctx context.Context, st standing) (name string, _ error) {
	if now := st.guest.State(); !now.HasLease() || now.PendingFailover() != nil {
		return "", errLeaseAwaited
	}
	name = fmt.Sprint("diverged-", st.claim.Tenure.Generation)
	if _, err := w.Snapshots.ShowSnapshot(ctx, w.id, name); err == nil {
		return name, nil
	}
	options := api.SnapshotOptions{Name: name, NoMemory: true, Description: "the disks when site " + st.claim.Site + " had taken over"}
	if _, err := w.Snapshots.TakeSnapshot(ctx, w.id, options, func(api.SnapshotProgress) {}); err != nil {
		return "", service.Prefixed("keep the disks of "+st.guest.Name(), err)
	}
	return name, nil
}

// importHandoverPoint makes the guest's last state at this site a part of its history, and the base of the next transfer.
func (w *worker) importHandoverPoint(ctx context.Context, st standing) error {
	w.receiving.Lock()
	defer w.receiving.Unlock()
	inbox, err := w.inboxOf(ctx, st)
	if err != nil {
		return err
	}
	from, err := w.Snapshots.OpenStoreOf(ctx, st.claim.Node)
	if err != nil {
		return err
	}
	list, err := from.ListOfGuest(ctx, w.id)
	if i := slices.IndexFunc(list, func(p snapshot.Snapshot) bool { return p.ID == st.claim.Tenure.HandoverPoint }); i >= 0 {
		return inbox.Import(ctx, from, list[i], func(int64) {})
	}
	return cmp.Or(err, fmt.Errorf("node %s lacks it", st.claim.Node))
}

// removeMoved frees the accepting site of a guest that has gone home. Both sites have all of its data.
func (w *worker) removeMoved(ctx context.Context, st standing) error {
	if st.progress == nil || st.progress.Arrived != st.claim.Tenure.Generation || st.claim.Tenure.HandoverPoint == "" {
		return nil
	}
	_, points, err := w.pointsOf(ctx, st)
	if !slices.ContainsFunc(points, func(p offsite.Point) bool { return p.ID == st.claim.Tenure.HandoverPoint }) {
		return err
	}
	return w.Agent.Remove(ctx, w.id, false)
}

var errPointAwaited = errors.New("the point of the handover has not arrived")

// takeOver replaces the former guest, if there is one, with an instant restore of the claim's point. Each step can be repeated.
func (w *worker) takeOver(ctx context.Context, st standing) error {
	claim := st.claim
	if claim.Stage == offsite.Cleared && st.guest != nil { // its creation is a stored operation, which starts it
		return w.advance(claim, offsite.Held)
	}
	store, points, err := w.pointsOf(ctx, st)
	i := slices.IndexFunc(points, func(p offsite.Point) bool { return p.ID == claim.Point })
	switch {
	case err != nil:
		return err
	case i < 0 && claim.Tenure.HandoverPoint != "" && claim.Stage == offsite.Known:
		return errPointAwaited
	case i < 0:
		return fmt.Errorf("node %s lacks point %s", w.Node, claim.Point)
	}
	if claim.Stage < offsite.Cleared {
		if err := cmp.Or(w.clear(ctx, st), ctx.Err()); err != nil {
			return err
		}
		if err := w.advance(claim, offsite.Cleared); err != nil {
			return err
		}
	}
	snap, warnings, _ := w.localize(st, points[i], claim.Tenure.Name, claim.Mapping)
	w.clearances.permit(w.id)
	more, err := w.restoreInstantly(ctx, store, snap, claim.Site, claim.Tenure.Starts)
	if g := w.Guests.Get(w.id); g == nil || g.IsRemoved() || ctx.Err() != nil {
		return cmp.Or(err, ctx.Err())
	}
	w.update(func(now *workerState) { now.warnings, now.newest, now.incomplete = append(warnings, more...), "", "" })
	if err != nil {
		w.decline(takeoverID(claim.Tenure), err)
	} else if w.state().declined == takeoverID(claim.Tenure) {
		w.update(func(now *workerState) { now.declined, now.reason = "", nil }) // an earlier attempt has failed
	}
	text := fmt.Sprintf("%s was taken over from site %s, with its state as of %s", snap.Spec.Name, claim.Site, points[i].Taken.Local().Format(time.DateTime))
	w.Journal.Record(events.Warning, "dr-promoted", snap.Spec.Name, text)
	return w.advance(claim, offsite.Held)
}

// clear removes the guest of an earlier tenure, and waits until its UUID is free.
func (w *worker) clear(ctx context.Context, st standing) error {
	if err := st.checkUUIDIsOurs(); err != nil {
		return err
	}
	if st.guest != nil {
		// No release has seen a guest that was restored afterwards, and a source's history may lack the point of the handover.
		if st.claim.Former == nil || st.source != nil && st.claim.Tenure.HandoverPoint == "" {
			if err := w.keepDisksOnOwner(ctx, st); err != nil {
				return err
			}
		}
		// The claim names the node that continues once the guest has no owner.
		if err := w.advance(st.claim, offsite.Known); err != nil {
			return err
		}
		if err := w.Agent.Remove(ctx, w.id, false); err != nil {
			return err
		}
		w.Peers.SyncAll(ctx)
	}
	isFree, err := w.Topology.AwaitUUIDFree(ctx, w.id)
	if err == nil && !isFree {
		err = api.Errorf(api.Unreachable, "another node or the third vote has not yet acknowledged the removal of its former disks")
	}
	return err
}

// keepDisksOnOwner takes the snapshot of a former guest that any node of this site may own.
func (w *worker) keepDisksOnOwner(ctx context.Context, st standing) error {
	name := fmt.Sprint("replaced-", st.claim.Tenure.Generation)
	if _, err := w.Snapshots.ShowSnapshot(ctx, w.id, name); err == nil {
		return nil
	}
	options := api.SnapshotOptions{Name: name, NoMemory: true, Description: "the disks before a recovery point replaced them"}
	if _, err := w.Agent.TakeSnapshot(ctx, w.id, options, func(api.SnapshotProgress) error { return nil }); err != nil {
		return service.Prefixed("keep the former disks", err)
	}
	w.Journal.Record(events.Warning, "dr-released", st.name(), fmt.Sprintf("snapshot %s keeps the former disks of %s", name, st.name()))
	return nil
}

func (st standing) checkUUIDIsOurs() error {
	if st.guest != nil && !st.claim.WasHeld {
		return api.Errorf(api.Conflict, "guest %s has its UUID", st.guest.Name()).WithHint("Remove that guest first.")
	}
	return nil
}

// restoreInstantly creates a guest with the snapshot's name and UUID, which streams its disks from the point while it runs.
func (s *Service) restoreInstantly(ctx context.Context, store *snapshot.Store, snap snapshot.Snapshot, site string, starts bool) ([]string, error) {
	ctx, op := s.Guests.BeginOnHost(ctx, operation.Create, snap.Spec.Name)
	defer op.End()
	op.InstantRestore, op.RequiredUUID = snapshots.StreamFrom(snap, storeName(site)), snap.VM
	op.Record.Starts, op.Record.Force = starts, true // the checks came before the commit point
	v, err := s.Cloner.CreateForInstantRestore(ctx, snap, store, snap.Spec.Name, true, true)
	if err == nil && starts {
		if _, err = s.Power.Act(ctx, v.UUID, api.Start, api.LifecycleOptions{Force: true}); err != nil {
			err = snapshots.NotStartedError(v.Name, err)
		}
	}
	return v.Warnings, err
}

// localize returns a point with the spec that the guest gets at this site. name may be empty.
func (s *Service) localize(st standing, point offsite.Point, name string, extra offsite.Mapping) (_ snapshot.Snapshot, warnings, unmapped []string) {
	var mapping offsite.Mapping
	if st.source != nil {
		mapping = offsite.Mapping{Networks: st.source.Networks, Pools: st.source.Pools, DefaultPool: st.source.Pool}
	} else if st.enabled != nil {
		mapping = offsite.Mapping{Networks: st.enabled.Networks, Pools: st.enabled.Pools}
	}
	former := st.claim.Former
	if st.source != nil { // the mapping may have changed since
		former = nil
	}
	snap := point.Snapshot
	snap.Spec, unmapped = mapping.With(extra).Apply(snap.Spec, former)
	if former != nil {
		snap.Spec = records.WithSettingsOf(snap.Spec, *former)
	}
	snap.Spec.Name = cmp.Or(name, snap.Spec.Name)
	snap.Spec.Recovery.After = slices.DeleteFunc(slices.Clone(snap.Spec.Recovery.After), func(other string) bool {
		_, exists := s.Guests.LookupSpec(other)
		return !exists
	})
	for i, d := range snap.Spec.Disks {
		if pool := s.Pools.OrDefault(d.Pool); s.Pools.HoldsOnlyRaw(pool) || s.Pools.IsShared(pool) {
			snap.Spec.Disks[i].Pool = specs.LocalPool
			warnings = append(warnings, fmt.Sprintf("disk %s streams into pool %s; afterwards, run `vmctl vm disk move %s %[1]s %[4]s`",
				d.Name, specs.LocalPool, snap.Spec.Name, pool))
		}
	}
	if len(unmapped) > 0 {
		warnings = append(warnings, fmt.Sprintf("%s keeps the names of these networks, which are not mapped: %s", snap.Spec.Name, strings.Join(unmapped, ", ")))
	}
	return snap, warnings, unmapped
}

// checkCouldTakeOver answers a holder that is about to shut the guest down. No person at this site sees the guest first, so
// the accepting site attaches it only to networks that it has mapped.
func (w *worker) checkCouldTakeOver(ctx context.Context, st standing, point offsite.Point, name string) error {
	snap, _, unmapped := w.localize(st, point, name, offsite.Mapping{})
	if len(unmapped) > 0 && st.source != nil {
		return api.Errorf(api.Conflict, "it has no mapping for the networks %s", strings.Join(unmapped, ", ")).
			WithHint("Run `vmctl dr accept %s --map %s=BRIDGE` there.", st.claim.Site, unmapped[0])
	}
	return w.checkRunnable(ctx, st, snap, false)
}

// checkRunnable fails if a takeover would. force skips the checks of what the host has free.
func (s *Service) checkRunnable(ctx context.Context, st standing, snap snapshot.Snapshot, force bool) error {
	spec := snap.Spec
	attempt := "take " + spec.Name + " over"
	if err := cmp.Or(st.checkUUIDIsOurs(), specs.CheckGuestName(spec.Name), s.Capacity.CheckNodeAcceptsGuests("take over", spec.Name)); err != nil {
		return err
	}
	if other, exists := s.Guests.LookupSpec(spec.Name); exists && other.UUID != snap.VM {
		return api.Errorf(api.Conflict, "%s: another guest has that name", attempt).WithHint("Give it another one with --as NAME.")
	}
	for _, node := range s.Peers.Names() {
		if st.guest != nil && !s.Peers.IsReachable(node) {
			return api.Errorf(api.Unreachable, "%s: node %s must answer, so that the guest's former disks can be removed", attempt, node)
		}
	}
	// The other site has written the spec, so it reaches QEMU only after the checks of a new guest.
	spec = snapshots.InstantRestoreSpec(snap)
	host, _ := s.Hardware.For(ctx, spec)
	if err := spec.WithDefaults(host).Problems(host).Err(spec.Name); err != nil {
		return api.Errorf(api.Usage, "%s: %v", attempt, err)
	}
	if err := s.Hardware.DryRun.Check(ctx, spec.WithDefaults(host)); err != nil || force {
		return err
	}
	if err := cmp.Or(s.Hardware.CheckHostNetwork(attempt, spec, false), s.Capacity.CheckMemoryToStart("take over", spec)); err != nil {
		return err
	}
	return s.checkSpace(ctx, st, snap)
}

// checkSpace fails if the pool of the largest disk cannot hold the point's data.
func (s *Service) checkSpace(ctx context.Context, st standing, snap snapshot.Snapshot) error {
	if len(snap.Disks) == 0 {
		return nil
	}
	largest := slices.Index(snap.Disks, slices.MaxFunc(snap.Disks, func(a, b snapshot.Disk) int { return cmp.Compare(a.Size, b.Size) }))
	wanted := snap.Spec.Disks[largest]
	dir, err := s.Pools.Dir(ctx, wanted.Pool)
	if err != nil {
		return err
	}
	dir = cmp.Or(dir, s.StateDir)
	free, total, err := disk.FileSystemSpace(dir)
	if st.guest != nil && slices.ContainsFunc(st.guest.Spec().Disks, func(d specs.Disk) bool {
		return d.Name == wanted.Name && d.Path == "" && disk.OnSameFileSystem(st.guest.DiskFile(d).Path, dir)
	}) {
		return err // the former disks make room
	}
	if err == nil && free-snap.Bytes < snapshot.ReservedFreeBytes(total) {
		return api.Errorf(api.Unsafe, "take %s over: its disks have %v of data, and %s has %v free", snap.Spec.Name,
			specs.Size(snap.Bytes)/specs.MiB*specs.MiB, dir, specs.Size(free)/specs.MiB*specs.MiB).WithHint("Map its pool to another, with --map-pool.")
	}
	return err
}
