package guest

import (
	"context"
	"errors"
	"fmt"
	"path/filepath"
	"slices"
	"strings"
	"time"

	"vmctl/ha"
	"vmctl/node/events"
	"vmctl/node/pool"
	"vmctl/node/state"
	"vmctl/vm"
	"vmctl/vm/disk"
	"vmctl/vm/specs"
)

const (
	spaceCheckInterval = time.Second // time between checks for free space
	maxRetryDelay      = time.Minute // longest time between attempts to continue the guest
	// minFreeSpace is how much must be free on a previously full file system before the guest is
	// continued. On a small file system, one percent of its size is enough.
	minFreeSpace = 256 << 20
)

// minPartnerSpace is how much must be free in a partner's pool to be worth a failover. In a small pool, a twentieth is enough.
const minPartnerSpace = 2 << 30

// leaveFullPool fails a guest over that has lacked space for the disk timeout. It waits that long because a pause loses
// nothing, whereas no checkpoint can be taken of a guest with failed writes.
func (f *diskFullHandler) leaveFullPool(ctx context.Context) {
	if time.Since(f.pausedAt) < f.diskTimeout || !f.guest.HasConfiguredProtection() || f.guest.IsPausedByUser() || !f.guest.ShouldRun() {
		return
	}

	ctx, cancel := context.WithTimeout(ctx, diskFailoverTimeout)
	defer cancel()

	isPaused, err := vm.IsPausedByENOSPC(ctx, f.machine.Machine)
	if err != nil || !isPaused {
		return
	}

	dirs := strings.Join(diskDirs(f.guest), " and ")
	partner := f.peers.PartnerOf(f.guest.ID)
	err = f.failover.failOverForSpace(ctx, partner)
	if err != nil && f.guest.IsOwner() {
		text := fmt.Sprintf("%s is paused, because there is no free space left in %s: free some, and it resumes automatically. It cannot fail over, because %s",
			f.guest.Name(), dirs, events.JoinLines(err.Error()))
		f.alarms.RaiseOrClear("disk-error", f.guest.Name(), true, text)
		return
	}

	f.check = nil
	f.bounces.noteFailover(time.Now())
	text := fmt.Sprintf("%s has failed over to %s, because there is no free space left in %s on this node", f.guest.Name(), partner, dirs)
	f.journal.Record(events.Warning, "disk-failover", f.guest.Name(), text)
}

// failOverForSpace hands the guest to its partner. Unlike a failed disk, a full one needs no full resync afterwards.
func (df *diskFailover) failOverForSpace(ctx context.Context, partner string) error {
	g := df.guest
	spec := g.Spec()
	switch {
	case spec.HasSharedDisks():
		return errors.New("it has disks on shared storage")
	case spec.Protection.ResumesOnFailover():
		return errors.New("that would undo the writes since its last checkpoint")
	case spec.Recovery.Action == specs.RecoverLeaveStopped:
		return errors.New("its recovery policy is leave")
	case !df.lease.isReplicaEligible(ctx):
		return errors.New("its replica is not in sync")
	}

	err := df.peers.CheckAcceptsGuests(partner)
	if err != nil {
		return err
	}

	for _, d := range spec.LocalDisks() {
		name := d.PoolForCopy(df.pools.Of(g.DiskFile(d).Path))
		if !hasRoom(df.peers.Info(partner).Pools, name) {
			return fmt.Errorf("node %s has no room for disk %s either", partner, d.Name)
		}
	}

	err = df.bounces.check(g.Name(), time.Now(), func() bool { return !haveFreeSpace(diskDirs(g)) })
	if err != nil {
		return err
	}

	err = df.primary.CheckReplicaWorks(ctx)
	if err != nil {
		return err
	}

	return df.lease.RequestFromLeaseCore(ctx, func(id uint64, guest ha.GuestID) ha.Event { return ha.Switchover{ID: id, Guest: guest} })
}

func hasRoom(pools pool.Statuses, name string) bool {
	status, isMapped := pools.FindForReplica(name)
	return isMapped && status.Problem == "" && status.Free > min(status.Total/20, minPartnerSpace)
}

// diskFullHandler continues a guest that QEMU paused because the host ran out of disk space.
type diskFullHandler struct {
	guest       *state.Guest
	failover    *diskFailover
	bounces     *bounceLimiter
	peers       partnerInfo
	journal     *events.Journal
	alarms      *events.Alarms
	diskTimeout time.Duration
	machine     *state.Machine

	check     <-chan time.Time // next space check; nil unless paused for lack of space
	pausedAt  time.Time
	lastRetry time.Time
	backoff   time.Duration // delay between retries; grows, because a quota can fail writes although there is free space
}

func (df *diskFailover) newDiskFullHandler(m *state.Machine) *diskFullHandler {
	return &diskFullHandler{
		guest: df.guest, failover: df, bounces: df.bounces, peers: df.peers, journal: df.journal, alarms: df.alarms,
		diskTimeout: df.diskTimeout, machine: m,
	}
}

// onRunState raises the disk-error alarm while the guest is paused by an I/O error, and clears it
// otherwise.
func (f *diskFullHandler) onRunState(ctx context.Context, runState vm.RunState) {
	f.check = nil
	name, advice := f.guest.Name(), ""
	if runState == vm.StateIOError {
		noSpace, err := vm.IsPausedByENOSPC(ctx, f.machine.Machine)
		if err != nil {
			f.guest.Log.Warn("cannot determine why the guest is paused", "error", err)
		}
		dirs := strings.Join(diskDirs(f.guest), " and ")
		advice = fmt.Sprintf("Check %s for a full file system or a disk fault, then run `vmctl vm unpause %s`", dirs, name)
		if noSpace {
			advice = fmt.Sprintf("There is no free space left in %s: free some, and %s resumes automatically", dirs, name)
			f.check = time.After(spaceCheckInterval)
			f.pausedAt = time.Now()
		}
	}
	if time.Since(f.lastRetry) > 2*maxRetryDelay {
		f.backoff = 0
	}
	text := fmt.Sprintf("%s is paused, because this host could not read or write its disk. %s", name, advice)
	f.alarms.RaiseOrClear("disk-error", name, runState == vm.StateIOError, text)
}

// retryWrite continues the guest once there is free space, unless the user has paused it, it is
// being migrated, or a flush has failed.
func (f *diskFullHandler) retryWrite(ctx context.Context) {
	f.check = time.After(spaceCheckInterval)
	record := f.guest.State().Record()
	if record.Paused != nil && *record.Paused || record.Migration != nil || f.guest.State().DiskHealth().Failure != "" {
		return
	}
	if time.Since(f.lastRetry) < f.backoff || !haveFreeSpace(diskDirs(f.guest)) {
		return
	}
	f.lastRetry, f.backoff = time.Now(), min(max(spaceCheckInterval, 2*f.backoff), maxRetryDelay)
	ctx, cancel := context.WithTimeout(ctx, 5*time.Second)
	defer cancel()
	if err := vm.ResumeAfterENOSPC(ctx, f.machine.Machine); err != nil {
		f.guest.Log.Warn("cannot resume the guest after disk space became available", "error", err)
	}
}

// OutOfSpaceDirsText returns the directories of the guest's disks, joined for display, if the guest
// is blocked by a lack of free space. Otherwise it returns "".
func OutOfSpaceDirsText(ctx context.Context, g *Guest, m *state.Machine) string {
	dirs := diskDirs(g.Guest)
	if noSpace, err := vm.IsPausedByENOSPC(ctx, m.Machine); err != nil || !noSpace || haveFreeSpace(dirs) {
		return ""
	}
	return strings.Join(dirs, " and ")
}

// diskDirs returns the directories that contain the guest's disks.
func diskDirs(g *state.Guest) (dirs []string) {
	for _, d := range g.Spec().Disks {
		if dir := filepath.Dir(g.DiskFile(d).Path); !slices.Contains(dirs, dir) {
			dirs = append(dirs, dir)
		}
	}
	return dirs
}

func haveFreeSpace(dirs []string) bool {
	return !slices.ContainsFunc(dirs, func(dir string) bool {
		free, total, err := disk.FileSystemSpace(dir)
		return err != nil || free < min(total/100, minFreeSpace)
	})
}
