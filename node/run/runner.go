package run

import (
	"context"
	"errors"
	"log/slog"
	"os"
	"path/filepath"

	"vmctl/node/events"
	"vmctl/node/state"
	"vmctl/vm"
	"vmctl/vm/disk"
	"vmctl/vm/guard"
	"vmctl/vm/specs"
)

// Runner starts QEMU processes on this host.
type Runner struct {
	Host     vm.Host
	Platform vm.Platform
	Core     state.LeaseEventSink
	Journal  *events.Journal
	Log      *slog.Logger
	// WatchGuard registers a guard with the host's watchdog until the returned function is called.
	WatchGuard func(guard.LaunchConfig) (unregister func())
	// UsedDisks returns the disk files of all guests on this node except the one with the given
	// UUID.
	UsedDisks func(exceptID string) []string
}

// ErrNoLease is returned when a guest is started without a valid lease. It does not count as a
// failure of the guest.
var ErrNoLease = errors.New("there is no lease: neither the partner nor the witness has confirmed that this node may run the guest")

// guestOOMScoreAdj is the oom_score_adj of a guest's QEMU. The OOM killer picks unrelated processes
// first, then the agent (-800), and guests last. Killing the agent does little harm, because it
// restarts before the guests' leases expire.
const guestOOMScoreAdj = -850

// Boot boots the guest from its disks under its current lease. With options.Paused, the caller continues its CPUs.
func (r *Runner) Boot(ctx context.Context, g *state.Guest, epoch uint64, options vm.StartOptions) (*state.Machine, error) {
	s := g.State()
	if !s.HasLease() {
		return nil, ErrNoLease
	}
	if s.Record().LacksSecrets {
		return nil, errors.New("its kernel arguments and cloud-init secrets were kept from this unencrypted host; remove the guest, and restore its backup")
	}
	m := &state.Machine{Epoch: epoch}
	gated, staysPaused := mustBlockOutput(g), options.Paused
	options.Paused = staysPaused || gated
	request := r.NewStartRequest(g, epoch, s.LeaseDeadline(), options)
	request.OnGuardStarted = func(guard vm.Guard) { m.StopLeaseForwarding = r.ForwardLeaseToGuard(g, guard, epoch) }
	request.CurrentDeadline = func() int64 {
		if st := g.State(); st.Epoch() == epoch && st.HasLease() {
			return st.LeaseDeadline()
		}
		return 0
	}
	g.Ledger().InvalidateModifiedImages()
	var err error
	if m.Machine, err = vm.Start(ctx, r.Platform, request); err != nil {
		if m.StopLeaseForwarding != nil {
			m.StopLeaseForwarding()
		}
		return nil, err
	}
	if gated {
		if err = BlockNetworkOutputIfRequired(ctx, g, m); err == nil && !staysPaused {
			err = m.ResumeCPUs(ctx)
		}
	}
	if err != nil {
		m.KillNow()
		<-m.Done()
		m.Close()
		return nil, err
	}
	return m, nil
}

// NewStartRequest builds the start request for a guest. leaseDeadline is in nanoseconds of
// CLOCK_BOOTTIME.
func (r *Runner) NewStartRequest(g *state.Guest, epoch uint64, leaseDeadline int64, options vm.StartOptions) vm.StartRequest {
	options.GenerationID = g.State().Record().GenerationID()
	return vm.StartRequest{
		Spec: g.Spec(), Layout: g.DiskLayout(), Host: r.Host, Options: options,
		OtherGuestsDisks: r.UsedDisks(g.ID), Epoch: epoch, DeadlineNS: leaseDeadline,
		Priorities: guard.ProcessPriorities{OOMScoreAdj: new(guestOOMScoreAdj)}, OnWritesTracked: g.Ledger().RecordQEMUStart,
	}
}

// NBDExportSocket returns the path of the NBD socket on which QEMU exports the disks for comparison
// with the replica.
func NBDExportSocket(layout vm.Layout) string { return filepath.Join(layout.Runtime, "nbd.sock") }

// DiskMirrorSocket returns the path of the socket on which the agent receives QEMU's mirrored disk
// writes.
func DiskMirrorSocket(layout vm.Layout) string { return filepath.Join(layout.Runtime, "mirror.sock") }

// ActivityLogSocket returns the path of the socket on which the agent serves the activity log, which
// records the disk areas that QEMU is about to write.
func ActivityLogSocket(layout vm.Layout) string { return filepath.Join(layout.Runtime, "intent.sock") }

// DiskDirtyBitmapPath returns the path of the file that lists the disk chunks that may differ from
// the replica. The file is valid only for the current QEMU process and host boot.
func DiskDirtyBitmapPath(layout vm.Layout) string { return filepath.Join(layout.Runtime, "dirty.map") }

// CleanUpAfterExit removes what an exited guest left outside its own directory: QEMU's resources,
// and those that a killed agent created for it.
func (r *Runner) CleanUpAfterExit(g *state.Guest) {
	r.RemoveReplicationFiles(g)
	vm.RemoveStaleCgroups()
	if err := vm.CleanUpAfterExit(r.Platform, g.Spec(), g.Layout, false); err != nil {
		g.Log.Warn("cannot remove all files of the stopped guest", "error", err)
	}
}

// RemoveReplicationFiles removes the sockets and the dirty map, which the guest's next QEMU process
// must not find. The next start cleans up everything else.
func (r *Runner) RemoveReplicationFiles(g *state.Guest) {
	var err error
	for _, path := range []string{NBDExportSocket(g.Layout), DiskMirrorSocket(g.Layout), ActivityLogSocket(g.Layout), DiskDirtyBitmapPath(g.Layout)} {
		if failed := os.Remove(path); !errors.Is(failed, os.ErrNotExist) {
			err = errors.Join(err, failed)
		}
	}
	if err != nil {
		g.Log.Warn("cannot remove all files of the stopped guest", "error", err)
	}
}

// CheckDiskBackingFilesAllowed verifies that a disk image refers to no file that the guest's
// sandbox hides. A tool's own sandbox does not know the disks of other guests.
func (r *Runner) CheckDiskBackingFilesAllowed(g *state.Guest, d specs.Disk) (err error) {
	switch file := g.DiskFile(d); {
	case !r.Platform.Jail:
	case file.Path != d.Path:
		err = disk.CheckSelfContained(file.Path, file.Format, g.Layout.InstantRestoreNBDSocket(), d.Name)
	default:
		_, err = disk.ResolveReferencedFiles(file.Path, file.Format, r.UsedDisks(""))
	}
	return err
}

// InspectDisk returns the image information of a disk, after CheckDiskBackingFilesAllowed has found
// the image safe to open.
func (r *Runner) InspectDisk(ctx context.Context, g *state.Guest, d specs.Disk) (disk.Info, error) {
	if err := r.CheckDiskBackingFilesAllowed(g, d); err != nil {
		return disk.Info{}, err
	}
	return r.Platform.Images().Inspect(ctx, disk.QEMUImg{Path: r.Host.QEMUImg}, g.DiskFile(d))
}
