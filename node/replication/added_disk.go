package replication

import (
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"sync/atomic"
	"time"

	"vmctl/ha"
	"vmctl/ha/wire"
	"vmctl/node/model"
	"vmctl/node/operation"
	"vmctl/node/records"
	"vmctl/node/replication/checkpoint"
	"vmctl/node/replication/ledger"
	"vmctl/node/replication/mirror"
	"vmctl/node/state"
	"vmctl/node/transport"
	"vmctl/vm"
	"vmctl/vm/disk"
	"vmctl/vm/specs"
)

// A disk with content is copied to the partner before the guest gets it, over a stream of its own. The replica stays in sync
// meanwhile, and then adopts the copy as it would an empty image (disk_changes.go).

// copiedDisk is a disk that the guest is about to get, and of which the partner has a copy.
type copiedDisk struct {
	records.DiskSize
	checkUnwritten func() error // fails if the disk has changed since the copy began
}

// addedDiskCopier gives the replica the disks that the guest is about to get.
type addedDiskCopier struct {
	guest *state.Guest
	host  *Service

	partner interface {
		ReplicaNode() string
		dial(ctx context.Context, purpose string, opts wire.Options) (*wire.Conn, error)
		syncRecords(ctx context.Context) error
		replicaPoolsOf(spec specs.Spec) map[string]string
		encryptedDisks(ctx context.Context, spec specs.Spec) []string
		setReplicaDisks(ctx context.Context, sizes []records.DiskSize, spec specs.Spec, copied string) error
	}
	images interface {
		imageSizes(ctx context.Context, disks []specs.Disk) (sizes []records.DiskSize, _ error)
	}
	eligibility interface {
		mayKeepInSync(ctx context.Context) bool
	}
	offline interface {
		copyOffline(ctx context.Context, disks []specs.Disk, sizes []records.DiskSize, diskLedger *ledger.Ledger,
			mustVerify bool, connect func(context.Context, *mirror.Replicator) error) error
	}

	copied atomic.Pointer[copiedDisk] // see CopyAddedDisk
}

// CopyAddedDisk copies a disk that newSpec adds to the partner, if that keeps the replica in sync. The copy counts until
// ForgetAddedDisk is called. Without one, the addition outdates the replica.
func (s *addedDiskCopier) CopyAddedDisk(ctx context.Context, newSpec specs.Spec, d specs.Disk) {
	if !s.host.Peers.IsReachable(s.partner.ReplicaNode()) || !s.eligibility.mayKeepInSync(ctx) {
		return
	}
	checkUnwritten := s.guest.WatchForWriters(d)
	sizes, err := s.images.imageSizes(ctx, []specs.Disk{d})
	if err == nil {
		err = s.offline.copyOffline(ctx, []specs.Disk{d}, sizes, nil, false, func(ctx context.Context, copier *mirror.Replicator) error {
			if err := s.partner.syncRecords(ctx); err != nil {
				return err
			}
			conn, err := s.partner.dial(ctx, records.PurposeAddedDisk, wire.Options{WriteTimeout: 10 * time.Second})
			if err != nil {
				return err
			}
			now := s.guest.State()
			answer, err := openStream(ctx, conn, records.OpenReplicaRequest{
				Seat: now.Seat(), Epoch: now.Epoch(), Disks: sizes, Spec: now.Record().Revision(), Pools: s.partner.replicaPoolsOf(newSpec),
				Encrypted: s.partner.encryptedDisks(ctx, newSpec),
			})
			if err != nil {
				return err
			}
			return copier.AttachStream(ctx, conn, replicaInfoFrom(answer))
		})
	}
	if err != nil {
		s.guest.Log.Info("cannot copy the new disk before the guest gets it", "disk", d.Name, "error", err)
		return
	}
	s.copied.Store(&copiedDisk{sizes[0], checkUnwritten})
}

// ForgetAddedDisk must be called when the addition of a disk has ended, whatever its result.
func (s *addedDiskCopier) ForgetAddedDisk() { s.copied.Store(nil) }

// copyOf returns the partner's copy of a disk that is being added, or nil if it has none or the disk has changed since.
func (s *addedDiskCopier) copyOf(d specs.Disk) *copiedDisk {
	if c := s.copied.Load(); c != nil && c.Name == d.Name && c.checkUnwritten() == nil {
		return c
	}
	return nil
}

// hasPartnerAddedDisks reports whether the partner has a copy of the disks that newSpec adds, or can create them by itself.
func (s *addedDiskCopier) hasPartnerAddedDisks(newSpec specs.Spec) bool {
	return !slices.ContainsFunc(addedDisks(s.guest.Spec(), newSpec), func(d specs.Disk) bool { return !isEmptyDisk(d) && s.copyOf(d) == nil })
}

// createReplicaDisks has the partner create or adopt the disks that newSpec adds. sizes are those of the present disks. No
// link may be up.
func (s *addedDiskCopier) createReplicaDisks(ctx context.Context, sizes []records.DiskSize, newSpec specs.Spec) error {
	added, copied := addedDisks(s.guest.Spec(), newSpec), ""
	if len(added) == 0 {
		return nil
	}
	for _, d := range added {
		size := records.DiskSize{Name: d.Name, Size: int64(d.Size)}
		if c := s.copyOf(d); c != nil {
			size, copied = c.DiskSize, c.Name
		} else if !isEmptyDisk(d) {
			return errEditedDuringCopy
		}
		sizes = append(slices.Clip(sizes), size)
	}
	return s.partner.setReplicaDisks(ctx, sizes, newSpec, copied)
}

// trackCopiedDisk tells the ledger that a copied disk equals its replica. The spec must have the disk, and m, which is nil for
// a stopped guest, must not have written to it. Without this, the next resync compares the whole disk.
func (s *addedDiskCopier) trackCopiedDisk(ctx context.Context, m *state.Machine) {
	c := s.copied.Load()
	if c == nil {
		return
	}
	var err error
	if m != nil { // QEMU has no dirty bitmap of a hot-plugged disk
		tracker := diskTracking(s.guest, m)
		tracker.Disks = slices.DeleteFunc(tracker.Disks, func(d vm.BlockDevice) bool { return d.Name != c.Name })
		_, err = tracker.RotateBitmaps(ctx)
	}
	if err == nil {
		err = s.guest.Ledger().AddEqualDisk(c.Name, c.Size)
	}
	if err != nil {
		s.guest.Log.Info("the next resync compares the new disk", "disk", c.Name, "reason", err)
	}
}

// serveAddedDisk receives the disk of addedDiskCopier.CopyAddedDisk, into a replica of its own that leaves only the image.
func (h *Service) serveAddedDisk(ctx context.Context, conn *wire.Conn, hello wire.Hello) {
	conn.SetTimeouts(0, 10*time.Second)
	dir, err := os.MkdirTemp(h.RuntimeDir, "t-") // if this agent crashes, the next one removes the directory
	if err != nil {
		h.Runner.Log.Warn("cannot receive a new disk", "vm", hello.Guest, "error", err)
		return
	}
	defer os.RemoveAll(dir)
	var request records.OpenReplicaRequest
	var replica *checkpoint.Replica
	err = transport.ServeCall(conn, &request, func() (any, error) {
		s, err := h.lookup(hello)
		if err == nil {
			replica, err = s.openAddedDisk(ctx, ha.NodeID(hello.Node), request, dir)
		}
		if err != nil {
			return nil, err
		}
		return describeForStream(replica)
	})
	if err == nil {
		err = replica.ReceiveDiskWrites(ctx, conn)
	}
	if replica != nil {
		err = errors.Join(err, replica.Close())
	}
	h.Runner.Log.Info("replication stream ended", "vm", hello.Guest, "purpose", hello.Purpose, "reason", err)
}

// openAddedDisk creates the image where the replica will expect it. dir gets the other files.
func (s *Secondary) openAddedDisk(ctx context.Context, from ha.NodeID, request records.OpenReplicaRequest, dir string) (*checkpoint.Replica, error) {
	if request.Spec == nil || len(request.Disks) != 1 {
		return nil, refuse(model.Usage, "the request must name one disk and the guest's record")
	}
	if err := s.awaitRevision(ctx, *request.Spec); err != nil {
		return nil, err
	}
	s.replicaMu.Lock()
	defer s.replicaMu.Unlock()
	now, d := s.guest.State(), request.Disks[0]
	local := now.LocalState()
	if now.Owner() != from || now.Epoch() != request.Epoch || local.Prepared != request.Epoch || local.Seat != request.Seat || hasEndedSeat(now) {
		return nil, refuse(model.Conflict, "this node has no replica of that epoch")
	}
	if err := s.deleteAddedDisk(); err != nil {
		return nil, err
	}
	_, isPlaced := s.guest.State().LocalState().DiskFiles()[d.Name]
	if !isBeingAdded(now, d.Name) || isPlaced || hasDisk(local.Disks, d.Name) || !disk.IsMissing(s.replicaDisk(d.Name)) {
		return nil, refuse(model.Conflict, "this node expects no new disk %s", d.Name)
	}
	if why := s.whyNotEncrypted(ctx, request); why != "" {
		return nil, refuse(model.Conflict, "%s", why)
	}
	pooled, err := s.imagesInPools(ctx, request)
	if err != nil {
		return nil, err
	}
	err = s.guest.UpdateLocalState(func(p *records.LocalState) { p.AddedDisk, p.Relocated = d.Name, slices.Concat(p.Relocated, pooled) })
	if err == nil {
		err = resizeImage(ctx, s.replicaDisk(d.Name), d.Size)
	}
	if err != nil {
		return nil, err
	}
	return checkpoint.OpenReplica(ctx, checkpoint.ReplicaConfig{
		UUID: s.guest.ID, Epoch: request.Epoch, Dir: dir, RAMDir: dir, BootID: s.guest.Boot.ID(), Log: s.guest.Log,
		Disks: []checkpoint.DiskImage{{Name: d.Name, Path: s.replicaDisk(d.Name), Size: d.Size, UndoBase: filepath.Join(dir, "disk")}},
	})
}

func isBeingAdded(now state.State, name string) bool {
	return now.Record().Operations.Has(func(op operation.Record) bool { return op.Kind == operation.AddDisk && op.Disk == name })
}

// discardAbandonedDisk deletes the copy of a disk that the guest has not got after all.
func (s *Secondary) discardAbandonedDisk() {
	isAbandoned := func() bool {
		now := s.guest.State()
		name := now.LocalState().AddedDisk
		isInSpec := slices.ContainsFunc(now.Record().Spec.Disks, func(d specs.Disk) bool { return d.Name == name })
		return name != "" && now.LocalState().Prepared != 0 && !isInSpec && !isBeingAdded(now, name)
	}
	if !isAbandoned() || !s.replicaMu.TryLock() {
		return
	}
	defer s.replicaMu.Unlock()
	if !isAbandoned() {
		return
	}
	if err := s.deleteAddedDisk(); err != nil {
		s.guest.Log.Warn("cannot delete the copy of a disk that was not added; will retry", "error", err)
	}
}

// deleteAddedDisk deletes the copy that the replica has not adopted, if there is one. The caller must hold s.replicaMu.
func (s *Secondary) deleteAddedDisk() error {
	name := s.guest.State().LocalState().AddedDisk
	if name == "" {
		return nil
	}
	if err := s.guest.DeleteDiskFile(s.replicaDisk(name)); err != nil {
		return fmt.Errorf("delete the unused copy of disk %s: %w", name, err)
	}
	return s.guest.UpdateLocalState(func(p *records.LocalState) { p.AddedDisk = ""; p.SetDiskFile(name, vm.DiskFile{}) })
}
