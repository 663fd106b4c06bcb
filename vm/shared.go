package vm

import (
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"os"
	"regexp"
	"slices"
	"strings"

	"vmctl/vm/disk"
	"vmctl/vm/guard"
	"vmctl/vm/qmp"
)

// IsShared reports whether the disk has a single copy, in a pool that both hosts use.
func (d Disk) IsShared() bool { return d.Volume != "" }

// HasSharedDisks reports whether any disk is in a shared pool.
func (s Spec) HasSharedDisks() bool { return slices.ContainsFunc(s.Disks, Disk.IsShared) }

// SharedDisks returns the disks that are in shared pools.
func (s Spec) SharedDisks() []Disk {
	return slices.DeleteFunc(slices.Clone(s.Disks), func(d Disk) bool { return !d.IsShared() })
}

// LocalDisks returns the disks of which each host has its own copy. Only they are replicated.
func (s Spec) LocalDisks() []Disk { return slices.DeleteFunc(slices.Clone(s.Disks), Disk.IsShared) }

// IsSharedNode reports whether a QEMU block node is the top node of a shared disk.
func (s Spec) IsSharedNode(name string) bool {
	for i, d := range s.Disks {
		if InitialBlockNodes(s.DiskSlotNumber(i)).Top == name {
			return d.IsShared()
		}
	}
	return false
}

// NewVolumeName returns a name for a disk in a shared pool. Its random part keeps a restored copy of the
// guest, even in another cluster, away from the original's volume.
func NewVolumeName(guestName, diskName string) string {
	return fmt.Sprintf("%s-%s-%.10s", guestName, diskName, strings.ToLower(rand.Text()))
}

var volumeNamePattern = regexp.MustCompile(`^\w[\w.-]{0,127}$`)

func (s Spec) checkSharedDisks(f *problemList) {
	for _, d := range s.SharedDisks() {
		switch {
		case !volumeNamePattern.MatchString(d.Volume) || d.Pool == "":
			f.add("disk %q: vmctl chooses the volume of a disk in a shared pool; leave it out", d.Name)
		case s.Protection.ResumesOnFailover():
			f.add("disk %q: protection %s rolls a replica back to a checkpoint, and the shared pool %s has one copy; use protection restart, or a pool that is not shared, such as pool=%s", d.Name, s.Protection.Level, d.Pool, LocalPool)
		case d.ReplicaPool != "":
			f.add("disk %q: a disk in the shared pool %s has no replica; leave out replica-pool", d.Name, d.Pool)
		case d.Format != FormatRaw: // during a migration, two QEMUs have the disk open
			f.add("disk %q: a disk in the shared pool %s must have the format raw", d.Name, d.Pool)
		}
	}
}

// sharedPaths returns the paths of a guest's shared disks.
func sharedPaths(s Spec, l Layout) []string { return DiskPaths(Spec{Disks: s.SharedDisks()}, l, false) }

// writeCephConfig gives the guest's QEMU the configuration and the keys for its RBD images, if it has any.
func writeCephConfig(ctx context.Context, s Spec, l Layout) error {
	config, err := disk.CephConfigWithKeys(ctx, sharedPaths(s, l))
	if err != nil || config == nil {
		return err
	}
	if err := removeFile(l.CephConfigPath()); err != nil {
		return err
	}
	file, err := os.OpenFile(l.CephConfigPath(), os.O_WRONLY|os.O_CREATE|os.O_EXCL, 0o400)
	if err != nil {
		return err
	}
	_, err = file.Write(config)
	_ = file.Chown(guard.JailUID(s.UUID), -1) // an agent that may not do that has no sandbox either
	return errors.Join(err, file.Close())
}

// CanOpenRBD reports whether the guest's running QEMU was started with an RBD image. Otherwise its sandbox
// has no network.
func (l Layout) CanOpenRBD() bool { return !disk.IsMissing(l.CephConfigPath()) }

// PauseWhileIOHangs pauses a running guest until its disk requests have completed, so that the guest's own
// timeouts do not expire. QEMU's stop command waits for those requests, and blocks the monitor meanwhile.
// record is called with true before the pause, and with false after it.
func (m *Machine) PauseWhileIOHangs(ctx context.Context, record func(paused bool) error) error {
	return m.WithRunStateLock(ctx, func(ctx context.Context) error {
		if status, err := m.QueryStatus(ctx); err != nil || status != string(StateRunning) {
			return err
		}
		if err := record(true); err != nil {
			return err
		}
		if err := errors.Join(qmp.Stop(ctx, m.monitor), qmp.Cont(ctx, m.monitor)); err != nil {
			return err
		}
		return record(false)
	})
}

// RetryFailedIO resumes a guest that an I/O error has paused. QEMU repeats the failed requests.
func (m *Machine) RetryFailedIO(ctx context.Context) error {
	return m.WithRunStateLock(ctx, func(ctx context.Context) error {
		if state, err := m.queryRunState(ctx); err != nil || state != StateIOError {
			return err
		}
		return m.execute(ctx, "cont", nil)
	})
}

func (m *Machine) sharedDevices() (ids []string) {
	for i, d := range m.Spec().Disks {
		if d.IsShared() {
			ids = append(ids, fmt.Sprint("vd", m.Spec().DiskSlotNumber(i)))
		}
	}
	return ids
}

// SharedDiskRequests returns how many reads and writes of the shared disks have completed.
func (m *Machine) SharedDiskRequests(ctx context.Context) (requests int64, err error) {
	stats, err := queryDiskStats(ctx, m.monitor, m.sharedDevices())
	for _, s := range stats {
		requests += s.Reads + s.Writes
	}
	return requests, err
}

// BusySharedQueues returns the virtqueues of the shared disks that have requests in flight, each with its
// count of completions. It finds none on other buses, or before QEMU 7.2.
func (m *Machine) BusySharedQueues(ctx context.Context) (busy []VirtqueuePosition) {
	for _, id := range m.sharedDevices() {
		for queue := 0; ; queue++ {
			var status struct {
				InFlight int `json:"inuse"`
				Used     int `json:"used-idx"`
			}
			if m.monitor.Execute(ctx, "x-query-virtio-queue-status", map[string]any{"path": "/machine/peripheral/" + id + "/virtio-backend", "queue": queue}, &status) != nil {
				break
			}
			if status.InFlight > 0 {
				busy = append(busy, VirtqueuePosition{id, queue, status.Used})
			}
		}
	}
	return busy
}

// VirtqueuePosition changes whenever a request of the virtqueue completes.
type VirtqueuePosition struct {
	device      string
	queue, used int
}
