package replication

import (
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"sync"
	"sync/atomic"
	"time"

	"vmctl/ha"
	"vmctl/ha/seat"
	"vmctl/ha/wire"
	"vmctl/node/model"
	"vmctl/node/records"
	"vmctl/node/replication/checkpoint"
	"vmctl/node/replication/mirror"
	"vmctl/node/run"
	"vmctl/node/state"
	"vmctl/node/task"
	"vmctl/vm/nbd"
	"vmctl/vm/specs"
	"vmctl/vm/wait"
)

// seedStallTimeout is how long a seed may make no progress. It outlasts the restart of an agent.
const seedStallTimeout = time.Minute

// replicaSeeder fills the guest's next replica, and then changes the partner.
type replicaSeeder struct {
	guest *state.Guest
	host  *Service

	pacer interface {
		diskRate() int64
	}
	partner interface {
		replicaPools() map[string]string
		encryptedDisks(ctx context.Context, spec specs.Spec) []string
		sendBootFilesTo(ctx context.Context, node string, spec specs.Spec) error
	}
	images interface {
		findAlteration(ctx context.Context) (uint64, error)
		checkImagesUnedited(ctx context.Context) error
		DiskSizes(ctx context.Context) ([]records.DiskSize, error)
		imageSizes(ctx context.Context, disks []specs.Disk) (sizes []records.DiskSize, _ error)
		openOfflineDisk(ctx context.Context, d specs.Disk, socket string, shared bool) (opened offlineDisk, err error)
	}
	hold interface {
		IsHoldingGuest() bool
	}
	eligibility interface {
		mayKeepInSync(ctx context.Context) bool
		abandonHold(ctx context.Context, reason error)
	}
	reconfig interface {
		reconfigure(ctx context.Context, m *state.Machine, request *reconfiguration) error
	}
	offline interface {
		resyncStopped(ctx context.Context, sizes []records.DiskSize, isEligible, mustVerify bool, progress func(mirror.State)) (err error)
	}

	active atomic.Pointer[activeSeed] // nil unless a seed is being copied
	seeded atomic.Pointer[string]     // the node of the last completed seed
}

// SeedReplica copies the guest's disks to the node of its next replica. The present replica stays in
// sync meanwhile, and the first resync after the change of pair compares only the last writes.
// bandwidth limits the copy in bytes per second, unless it is 0.
func (s *replicaSeeder) SeedReplica(ctx context.Context, node string, bandwidth int64, progress func(mirror.State)) error {
	limit := func() int64 { return lowerLimit(bandwidth, s.pacer.diskRate()) }
	err := s.copySeed(ctx, node, mirror.SeedOptions{RateLimit: limit}, progress)
	if err == nil {
		s.seeded.Store(&node)
	}
	return err
}

// finalSeedTimeout is how long a held guest waits for the last writes to reach its next replica.
const finalSeedTimeout = 3 * time.Second

// ChangePartner calls change while the guest has no mirrors and no link. m is nil for a stopped guest, which must not start
// meanwhile. If the replica is in sync and node has a seed, the guest is held, that node gets the last writes, and isInSync is
// true; if they do not arrive in time, nothing changes. Otherwise the replica is outdated, and so it is after an error of change.
// change calls outdate if it cannot keep the guest able
// to fail over.
func (s *replicaSeeder) ChangePartner(ctx context.Context, m *state.Machine, node string, change func(ctx context.Context, isInSync bool, outdate func()) error) error {
	seeded := s.seeded.Swap(nil)
	isSeeded := seeded != nil && *seeded == node
	completeSeed := func(ctx context.Context) error {
		ctx, cancel := context.WithTimeout(ctx, finalSeedTimeout)
		defer cancel()

		err := s.copySeed(ctx, node, mirror.SeedOptions{IsFinal: true}, func(mirror.State) {})
		if err != nil {
			return fmt.Errorf("its replica stays on %s, because its last writes have not reached node %s within %v: %w",
				s.guest.DescribePartner(), node, finalSeedTimeout, err)
		}
		return nil
	}
	if m == nil {
		isInSync := isSeeded && s.eligibility.mayKeepInSync(ctx) && s.images.checkImagesUnedited(ctx) == nil
		if isInSync {
			err := completeSeed(ctx)
			if err != nil {
				return err
			}
			isInSync = s.images.checkImagesUnedited(ctx) == nil
		}

		err := change(ctx, isInSync, func() { isInSync = false })
		if isInSync {
			s.attachStoppedSuccessor(ctx, err)
		}
		return err
	}
	return s.reconfig.reconfigure(ctx, m, &reconfiguration{
		reason: "its replica moves to node " + node, keepsReplica: isSeeded, whileMirrored: completeSeed,
		do: func(ctx context.Context) error {
			outdate := func() { s.eligibility.abandonHold(ctx, errors.New("its seat cannot be ceded")) }
			err := change(ctx, s.hold.IsHoldingGuest(), outdate)
			if err != nil { // the next link could lead to a replica that has lost its right to take over
				outdate()
			}
			return err
		},
	})
}

// attachStoppedSuccessor turns the final seed of a stopped guest into its replica, while the ledger still tracks that seed. If
// that or the change of pair has failed, it outdates the replica.
func (s *replicaSeeder) attachStoppedSuccessor(ctx context.Context, err error) {
	ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), changeHoldLimit)
	defer cancel()
	var sizes []records.DiskSize
	if err == nil {
		sizes, err = s.images.imageSizes(ctx, s.guest.Spec().LocalDisks())
	}
	if err == nil {
		err = s.offline.resyncStopped(ctx, sizes, true, false, func(mirror.State) {})
	}
	if err != nil {
		s.guest.Log.Info("the new replica is outdated until its resync", "reason", err)
		s.guest.OutdatePeerReplicaAsync(s.host.Runner.Core)
	}
}

// copySeed completes options, and copies the disks. Its operation uses the guest's placement, so there is no second copy.
func (s *replicaSeeder) copySeed(ctx context.Context, node string, options mirror.SeedOptions, progress func(mirror.State)) error {

	began := s.guest.State()
	ctx, fail := context.WithCancelCause(ctx)
	defer fail(nil)
	defer task.Start(ctx, func(ctx context.Context) {
		var reason string
		if s.guest.Await(ctx, func(now *state.State) bool { reason = seedInterruption(&began, now); return reason != "" }) == nil {
			fail(errors.New(reason))
		}
	})()
	dir, err := os.MkdirTemp(s.host.RuntimeDir, "t-") // if this agent crashes, the next one removes the directory
	if err != nil {
		return err
	}
	defer os.RemoveAll(dir)
	sizes, disks, err := s.seedSources(ctx, began, dir)
	if err != nil {
		return err
	}
	alteration, err := s.images.findAlteration(ctx)
	if err != nil {
		return err
	}
	options.Guest, options.Epoch, options.Disks, options.Ledger = s.guest.ID, began.Epoch(), disks, s.guest.Ledger()
	seeder, err := mirror.NewSeeder(options, s.guest.Log.With("seed", node))
	if err != nil {
		return err
	}
	s.active.Store(&activeSeed{node, seeder})
	defer s.active.Store(nil)
	if err := s.partner.sendBootFilesTo(ctx, node, began.Record().Spec); err != nil {
		return err
	}
	defer task.Start(ctx, func(ctx context.Context) { watchSeed(ctx, seeder, progress, fail) })()
	request := records.OpenReplicaRequest{
		Seed: true, Seat: began.Seat() + 1, Epoch: began.Epoch(), Disks: sizes, Alteration: alteration,
		From: began.LocalState().From, Spec: began.Record().Revision(), Pools: s.partner.replicaPools(),
		Encrypted: s.partner.encryptedDisks(ctx, began.Record().Spec),
	}
	for {
		err = s.seedOnce(ctx, node, request, seeder)
		if refused := new(*wire.RefusedError); err == nil || errors.Is(err, mirror.ErrSeedUntracked) || errors.As(err, refused) {
			return err
		}
		s.guest.Log.Info("cannot copy the disks to the next replica; will retry", "node", node, "error", err)
		if wait.Sleep(ctx, time.Second); errors.Is(context.Cause(ctx), errSeedStalled) && !errors.Is(err, errSeedStalled) {
			return fmt.Errorf("%w: %w", errSeedStalled, err)
		} else if ctx.Err() != nil {
			return context.Cause(ctx)
		}
	}
}

type activeSeed struct {
	node   string
	seeder *mirror.Seeder
}

// SeedProgress returns the node that SeedReplica is copying to and the state of the copy, or "".
func (s *replicaSeeder) SeedProgress() (node string, _ mirror.State) {
	if active := s.active.Load(); active != nil {
		return active.node, active.seeder.State()
	}
	return "", mirror.State{}
}

// seedInterruption returns why a seed that was started in the state began cannot continue, or "".
func seedInterruption(began, now *state.State) string {
	sameName := func(a, b specs.Disk) bool { return a.Name == b.Name }
	switch {
	case now.Removed():
		return "the guest was removed"
	case !now.IsOwner() || now.Epoch() != began.Epoch() || now.Seat() != began.Seat() || now.Record().Migration != nil:
		return "the guest was migrated or has failed over"
	case now.Machine() != began.Machine() || began.Machine() == nil && checkStillStopped(*now) != nil:
		return "the guest was started or stopped"
	case now.LocalState().DiskFailure != began.LocalState().DiskFailure:
		return "a disk of the guest has failed"
	case now.Record().Spec.Protection.Level == specs.ProtectNone:
		return "the guest's protection was turned off"
	case !slices.EqualFunc(now.Record().Spec.Disks, began.Record().Spec.Disks, sameName):
		return "the guest's disks were changed"
	}
	return ""
}

// seedSources returns the local disks, which are read through QEMU or, if the guest is stopped,
// through qemu-nbd with sockets in dir.
func (s *replicaSeeder) seedSources(ctx context.Context, began state.State, dir string) (sizes []records.DiskSize, disks []mirror.Disk, err error) {
	if sizes, err = s.images.DiskSizes(ctx); err != nil {
		return nil, nil, err
	}
	sizes = localSizes(s.guest, sizes)
	local := began.Record().Spec.LocalDisks()
	if len(local) != len(sizes) {
		return nil, nil, errors.New("the guest's disks are being changed")
	}
	for i, d := range sizes {
		disks = append(disks, mirror.Disk{Name: d.Name, Size: d.Size, OpenLiveDisk: func(ctx context.Context) (mirror.LiveDiskReader, error) {
			if began.Machine() != nil {
				return nbd.DialQEMU(ctx, run.NBDExportSocket(s.guest.Layout), d.Name, began.Machine().Ping)
			}
			return s.images.openOfflineDisk(ctx, local[i], filepath.Join(dir, strconv.Itoa(i)), true)
		}})
	}
	return sizes, disks, nil
}

var errSeedStalled = fmt.Errorf("the copy has made no progress for %v", seedStallTimeout)

// watchSeed reports the progress of a seed, and fails it if there is none.
func watchSeed(ctx context.Context, seeder *mirror.Seeder, progress func(mirror.State), fail context.CancelCauseFunc) {
	dirty, changedAt := int64(-1), time.Now()
	task.Every(ctx, minRetryDelay, func() {
		now := seeder.State()
		if now.Dirty != dirty {
			dirty, changedAt = now.Dirty, time.Now()
		} else if time.Since(changedAt) > seedStallTimeout {
			fail(errSeedStalled)
		}
		if now.Phase != mirror.Detached {
			progress(now)
		}
	})
}

func (s *replicaSeeder) seedOnce(ctx context.Context, node string, request records.OpenReplicaRequest, seeder *mirror.Seeder) error {
	if err := s.host.Peers.SyncWith(ctx, node); err != nil {
		return err
	}
	conn, err := s.host.Peers.DialBulk(ctx, node, records.PurposeDisks, s.guest.ID, wire.Options{WriteTimeout: 10 * time.Second})
	if err != nil {
		return err
	}
	answer, err := openStream(ctx, conn, request)
	if err != nil {
		return err
	}
	return seeder.Copy(ctx, conn, replicaInfoFrom(answer))
}

// seedRetention is how long an unused seed stays, so that a repeated migration need not copy it again.
const seedRetention = 10 * time.Minute

// seedActivity tracks the connections that write a seed, or the boot files that precede it.
type seedActivity struct {
	mu      sync.Mutex
	streams int
	endedAt time.Time
}

func (a *seedActivity) begin() (end func()) {
	a.mu.Lock()
	defer a.mu.Unlock()
	a.streams++
	return func() {
		a.mu.Lock()
		defer a.mu.Unlock()
		a.streams, a.endedAt = a.streams-1, time.Now()
	}
}

func (a *seedActivity) isRecent() bool {
	a.mu.Lock()
	defer a.mu.Unlock()
	return a.streams > 0 || time.Since(a.endedAt) < seedRetention
}

// prepareSeed opens the copy that the owner fills before this node joins the guest's pair.
func (s *Secondary) prepareSeed(ctx context.Context, from ha.NodeID, request records.OpenReplicaRequest) (*checkpoint.Replica, error) {
	s.Shared.recallDelegations(ctx)
	s.replicaMu.Lock()
	defer s.replicaMu.Unlock()
	now := s.guest.State()
	switch placement := now.Record().Placement; {
	case now.Owner() != from || now.Epoch() != request.Epoch || placement == nil || placement.Seat+1 != request.Seat:
		return nil, refuse(model.Conflict, "this node does not know %s as the owner at epoch %d", from, request.Epoch)
	case !now.IsUnseated() || now.IsRunning() || request.Grow:
		return nil, refuse(model.Conflict, "this node is still in the guest's pair")
	case s.unmountedDisk() != "":
		return nil, refuse(model.Conflict, "%s", s.unmountedDisk())
	}
	if why := s.whyNotEncrypted(ctx, request); why != "" {
		return nil, refuse(model.Conflict, "%s", why)
	}
	s.guest.Log.Info("the owner opens a seed", "seed", s.guest.NodeName(), "guest", s.guest.ID)
	if err := s.retainBeforeAlteration(request); err != nil {
		return nil, err
	}
	return s.reconcileWithSecrets(ctx, string(from), request)
}

// seedCandidate is the result of Secondary.candidate for a seed. A final one is the replica of a seat that begins in sync.
func (s *Secondary) seedCandidate(now state.State) ha.StandbyReplicaReport {
	local := now.LocalState()
	candidate := ha.StandbyReplicaReport{Guest: seat.ID{UUID: s.guest.ID, Number: local.Seat}.Guest()}
	if now.PromotableCopy() && !now.Replica().DiskConsistency().Unflushed {
		candidate.Ready, candidate.Epoch = true, local.Prepared
		s.guest.SetReplicaMemoryLost(true)
	}
	return candidate
}

// hasAbandonedSeed reports whether the local files are a seed that its owner has not used. The time in which the owner is silent
// does not count: it may have ceded its seat to this node, and the seed is then the only replica that may take over.
func (s *Secondary) hasAbandonedSeed(now state.State) bool {
	if now.LocalState().Seed && !s.host.Peers.IsReachable(now.OwnerName()) {
		s.seeding.begin()()
	}
	return now.LocalState().Seed && !s.seeding.isRecent()
}

// isAwaitingSeed reports whether the owner has sent the boot files of a seed, but no disks yet.
func (s *Secondary) isAwaitingSeed(now state.State) bool {
	return !now.LocalState().HasDisks() && s.seeding.isRecent()
}
