package disks

import (
	"context"
	"fmt"
	"path/filepath"
	"time"

	"vmctl/node/admission"
	"vmctl/node/api"
	"vmctl/node/events"
	"vmctl/node/guest"
	"vmctl/node/peerapi"
	"vmctl/node/pool"
	"vmctl/node/service/storage"
	"vmctl/vm"
	"vmctl/vm/disk"
)

// moveReplica relocates the replica of a disk. The guest's owner checks the guest, and then passes the
// request to the node that has the replica.
func (m *Mover) moveReplica(ctx context.Context, guestName, diskName string, options api.DiskMoveOptions, progress func(api.DiskMove)) (api.DiskMove, error) {
	g, err := m.Guests.Lookup(guestName)
	if err != nil {
		return api.DiskMove{}, err
	}
	if i, err := findDisk("move", g.Spec(), diskName); err != nil {
		return api.DiskMove{}, err
	} else if g.Spec().Disks[i].IsShared() {
		return api.DiskMove{}, api.Errorf(api.Conflict, "move the replica of disk %s of %s: a shared disk has no replica", diskName, g.Name())
	}
	what := fmt.Sprintf("move the replica of disk %s of %s", diskName, g.Name())
	if options.Format != "" && options.Format != vm.FormatRaw || options.Directory == api.OriginalFile {
		return api.DiskMove{}, api.Errorf(api.Usage, "%s: a replica is a raw file in a pool or directory", what)
	}
	if !g.IsOwner() {
		status, err := m.moveLocalReplica(ctx, g, diskName, options, progress)
		return status, relocationError(g.Name(), diskName, err)
	}
	peer := m.Peers.PartnerOf(g.ID)
	switch info := m.Peers.Info(peer); {
	case g.Spec().Protection.Level == vm.ProtectNone || peer == "":
		return api.DiskMove{}, api.Errorf(api.Conflict, "%s: the guest is not protected, so it has no replica", what)
	case !m.Peers.IsReachable(peer):
		return api.DiskMove{}, api.Errorf(api.Unreachable, "%s: node %s does not answer", what, peer)
	case len(info.Pools) == 0:
		return api.DiskMove{}, api.Errorf(api.Conflict, "%s: node %s runs an older vmctl", what, peer).WithHint("Upgrade it first.")
	}
	status, err := peerapi.Client(m.Peers, peer).MoveDisk(ctx, g.ID, diskName, options, func(m api.DiskMove) error {
		if m.State != api.DiskMoved {
			progress(m)
		}
		return nil
	})
	if err == nil && m.Peers.SyncIfReachable(ctx, peer) == nil {
		status.Warnings = append(status.Warnings, m.storage.DiskWarnings(g, diskName)...)
	}
	return status, err
}

func (m *Mover) moveLocalReplica(ctx context.Context, g *guest.Guest, diskName string, options api.DiskMoveOptions, progress func(api.DiskMove)) (api.DiskMove, error) {
	if !g.TryReserveDisks() {
		return api.DiskMove{}, api.Errorf(api.Conflict, "move the replica of disk %s of %s: a replica of the guest is being moved already", diskName, g.Name())
	}
	defer g.ReleaseDisks()
	dir, err := m.destination(ctx, g, diskName, options)
	if err != nil {
		return api.DiskMove{}, err
	}
	from := g.DiskLayout().DiskFile(vm.Disk{Name: diskName}, true).Path
	status := api.DiskMove{VM: g.Name(), Disk: diskName, Node: m.Node, From: from, To: from, Format: vm.FormatRaw, State: api.DiskMoved, Progress: 1}
	if sameDirectory(dir, filepath.Dir(from)) {
		status.Warnings = []string{"the replica is there already"}
		return status, nil
	}
	if status.To = pool.NewFile(dir, g.Spec(), diskName, vm.FormatRaw).Path; dir == g.Layout.DisksDir() {
		status.To = vm.UnusedDiskPath(dir, diskName, vm.FormatRaw)
	}
	need, err := disk.AllocatedBytes(from)
	if err != nil {
		return status, err
	}
	free, err := m.storage.Space.UnreservedBytes(dir)
	if err != nil {
		return status, err
	}
	admitted, err := admission.CheckDiskRelocation(g.Name(), diskName, dir, need, need, free, options.Force)
	if err != nil {
		return status, err
	}
	status.Warnings, status.TotalBytes = admitted.Warnings, need
	defer m.storage.Space.Reserve(dir, need, func() int64 { return storage.WrittenBytes(status.To) })()
	began, reported := time.Now(), time.Time{}
	err = g.Secondary.RelocateImage(ctx, diskName, status.To, func(done, total int64) {
		if time.Since(reported) >= relocationProgressInterval {
			reported = time.Now()
			progress(copyingStatus(status, done, total, time.Since(began)))
		}
	})
	if err != nil {
		return status, err
	}
	status.CopiedBytes = need
	m.Journal.Record(events.Info, "replica-moved", g.Name(), fmt.Sprintf("the replica of disk %s of %s is in %s now; before it was in %s", diskName, g.Name(), status.To, from))
	return status, nil
}
