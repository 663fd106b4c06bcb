package vm

import (
	"cmp"
	"fmt"
	"os"
	"path/filepath"
	"strconv"

	"vmctl/vm/specs"
)

// Layout holds the paths of a guest's files on this host.
//
//	State    <state-dir>/guests/<uuid>    survives a host reboot
//	Runtime  <runtime-dir>/g/<uuid[:8]>   sockets, whose paths must be short
//	RAMFile  <ram-dir>/<uuid>.ram         on tmpfs
type Layout struct {
	State   string
	Runtime string
	RAMFile string
	// Relocated maps the name of each disk that was moved to another image file to that file. The
	// guest owns these files like those in its state directory.
	Relocated map[string]DiskFile
	// SharedPools maps the name of each shared pool to the directory of its volumes.
	SharedPools map[string]string
}

// maxSocketPath is the maximum length of a unix socket path, including the terminating NUL.
const maxSocketPath = 104

// GuestsDir returns the directory that holds each guest's state directory. It may be the mount point of another drive.
func GuestsDir(stateDir string) string { return filepath.Join(stateDir, "guests") }

// NewLayout returns the layout of the guest with the given UUID.
func NewLayout(stateDir, runtimeDir, ramDir, uuid string) Layout {
	return Layout{
		State:   filepath.Join(GuestsDir(stateDir), uuid),
		Runtime: filepath.Join(runtimeDir, "g", uuid[:min(8, len(uuid))]),
		RAMFile: filepath.Join(ramDir, uuid+".ram"),
	}
}

// CheckSocketPathLength fails if the runtime directory's path is too long for unix sockets.
func (l Layout) CheckSocketPathLength() error {
	for _, path := range []string{
		l.AgentQMPSocket(), l.GuardQMPSocket(), l.SerialSocket(), l.GuestAgentSocket(),
		l.GuardSocket(), l.VNCSocket(), l.InstantRestoreNBDSocket(), l.ActivityLogInvalidatorSocket(),
	} {
		if len(path) >= maxSocketPath {
			return fmt.Errorf("socket path %s has %d characters, a unix socket takes %d: use a shorter runtime directory",
				path, len(path), maxSocketPath-1)
		}
	}
	return nil
}

// RAMPath returns the path of the guest's memory file.
func (l Layout) RAMPath() string { return l.RAMFile }

// AgentQMPSocket returns the path of the agent's QMP socket. QEMU serves one client per socket.
func (l Layout) AgentQMPSocket() string { return filepath.Join(l.Runtime, "qmp.sock") }

// GuardQMPSocket returns the path of the guard's QMP socket.
func (l Layout) GuardQMPSocket() string { return filepath.Join(l.Runtime, "gqmp.sock") }

// SerialSocket returns the path of the serial console socket.
func (l Layout) SerialSocket() string { return filepath.Join(l.Runtime, "serial.sock") }

// GuestAgentSocket returns the path of the QEMU guest agent socket.
func (l Layout) GuestAgentSocket() string { return filepath.Join(l.Runtime, "qga.sock") }

// VNCSocket returns the path of the VNC socket, which exists only for a guest with a display.
func (l Layout) VNCSocket() string { return filepath.Join(l.Runtime, "vnc.sock") }

// GuardSocket returns the path of the guard's control socket.
func (l Layout) GuardSocket() string { return filepath.Join(l.Runtime, "guard.sock") }

// ActivityLogInvalidatorSocket returns the path of the socket on which the guard detects that the
// agent has stopped recording disk writes in the activity log. When the agent's connection ends,
// the guard deletes the log, which would now be incomplete.
func (l Layout) ActivityLogInvalidatorSocket() string { return filepath.Join(l.Runtime, "watch.sock") }

// ActivityLogPath returns the path of the activity log, which lists the recently written disk
// ranges, as in DRBD. The guard removes the file when the agent stops updating it.
func (l Layout) ActivityLogPath() string { return filepath.Join(l.State, "activity.log") }

// ReplicaDir returns the directory of the metadata of the guest's replica.
func (l Layout) ReplicaDir() string { return filepath.Join(l.State, "replica") }

// CloudInitSeedPath returns the path of the cloud-init seed disk.
func (l Layout) CloudInitSeedPath() string { return filepath.Join(l.Runtime, "seed.iso") }

// CephConfigPath returns the path of the Ceph configuration that QEMU reads.
func (l Layout) CephConfigPath() string { return filepath.Join(l.Runtime, "ceph.conf") }

// TPMSocket returns the path of swtpm's control socket.
func (l Layout) TPMSocket() string { return filepath.Join(l.Runtime, "tpm.sock") }

// tpmRelaySocket returns the path of the socket through which QEMU reaches swtpm; see package tpmrelay.
func (l Layout) tpmRelaySocket() string { return filepath.Join(l.Runtime, "gtpm.sock") }

// flashSyncerSocket returns the path of the socket on which QEMU reports its writes to the UEFI flash; see package flash.
func (l Layout) flashSyncerSocket() string { return filepath.Join(l.Runtime, "uefi.sock") }

// flashImageLink returns the path of the link through which the guard finds the flash's image.
func (l Layout) flashImageLink() string { return filepath.Join(l.Runtime, "uefi.image") }

// tpmWorkingDir returns the directory in which swtpm works. Its name matches the AppArmor rule for
// temporary TPMs, of which hosts may have their own copies.
func (l Layout) tpmWorkingDir() TPMDir { return TPMDir(filepath.Join(l.Runtime, "t-0", "tpm")) }

// TPMStateDir returns the directory with the durable copy of swtpm's state.
func (l Layout) TPMStateDir() TPMDir { return TPMDir(filepath.Join(l.State, "tpm")) }

// InstantRestoreNBDSocket returns the path of the NBD socket that serves the disks' backing images
// from a backup, while the guest already runs (instant restore).
func (l Layout) InstantRestoreNBDSocket() string { return filepath.Join(l.Runtime, "base.sock") }

// ScratchSocket returns the path of the NBD socket to which QEMU copies what the guest overwrites during a capture.
func (l Layout) ScratchSocket() string { return filepath.Join(l.Runtime, "old.sock") }

// AttachmentSocket returns the path of the NBD socket that serves an attached disk.
func (l Layout) AttachmentSocket(slot int) string {
	return filepath.Join(l.Runtime, fmt.Sprintf("att%d.sock", slot))
}

func (l Layout) offlineStreamQMPSocket() string { return filepath.Join(l.Runtime, "fill.sock") }

func (l Layout) offlineStreamNBDSocket() string { return filepath.Join(l.Runtime, "fnbd.sock") }

// OutputBufferSockets returns the paths of a NIC's output buffering sockets. QEMU writes outgoing
// frames to fromQEMU and reads released frames from toQEMU.
func (l Layout) OutputBufferSockets(nicNumber int) (fromQEMU, toQEMU string) {
	return filepath.Join(l.Runtime, fmt.Sprintf("out%d.sock", nicNumber)), filepath.Join(l.Runtime, fmt.Sprintf("in%d.sock", nicNumber))
}

// UnreliableDirtyTrackingMarker returns the path of a marker that exists if dirty page tracking has
// missed a write by the running QEMU. Tracking must not be used for that process again.
func (l Layout) UnreliableDirtyTrackingMarker() string { return filepath.Join(l.Runtime, "distrusted") }

// GuardConfigPath returns the path of the guard's launch configuration.
func (l Layout) GuardConfigPath() string { return filepath.Join(l.Runtime, "guard.json") }

// ExitRecordPath returns the path of the file in which the guard records how QEMU exited.
func (l Layout) ExitRecordPath() string { return filepath.Join(l.State, "exit.json") }

// serialBootMarkPath returns the path of the file with the offset of the current boot in the serial log.
func (l Layout) serialBootMarkPath() string { return filepath.Join(l.State, "serial.boot") }

// SerialLogPath returns the path of the serial console log.
func (l Layout) SerialLogPath() string { return filepath.Join(l.State, "serial.log") }

// QEMULogPath returns the path of the log of QEMU's standard error.
func (l Layout) QEMULogPath() string { return filepath.Join(l.State, "qemu.log") }

// BootFilesDir returns the directory that holds the copies of the kernel, initrd and ISO images.
func (l Layout) BootFilesDir() string { return filepath.Join(l.State, "boot") }

// KernelPath returns the path of the guest's private copy of its kernel.
func (l Layout) KernelPath() string { return filepath.Join(l.BootFilesDir(), "kernel") }

// InitrdPath returns the path of the guest's private copy of its initrd.
func (l Layout) InitrdPath() string { return filepath.Join(l.BootFilesDir(), "initrd") }

// DisksDir returns the directory of the disks that were created for the guest.
func (l Layout) DisksDir() string { return filepath.Join(l.State, "disks") }

// DiskFile is the image file of a disk on this host.
type DiskFile struct {
	Path   string
	Format string
}

// DiskFile returns the image file of d on this host. If isReplica is set, the disk was replicated
// to this host and is a raw file in the guest's state directory, whatever path and format d gives.
// An entry in Relocated takes precedence in either case.
func (l Layout) DiskFile(d specs.Disk, isReplica bool) DiskFile {
	if d.IsShared() {
		dir := cmp.Or(l.SharedPools[d.Pool], filepath.Join(l.State, "unknown-pool", d.Pool)) // the latter never exists
		return DiskFile{filepath.Join(dir, d.Volume), specs.FormatRaw}
	}
	if file, ok := l.Relocated[d.Name]; ok {
		return file
	}
	if isReplica {
		return DiskFile{filepath.Join(l.DisksDir(), d.Name+"."+specs.FormatRaw), specs.FormatRaw}
	}
	if d.Path != "" {
		return DiskFile{d.Path, d.Format}
	}
	return DiskFile{filepath.Join(l.DisksDir(), d.Name+"."+d.Format), d.Format}
}

// UnusedDiskPath returns an unused path in dir for a disk with the given name and format.
func UnusedDiskPath(dir, name, format string) string {
	path := filepath.Join(dir, name+"."+format)
	for n := 2; ; n++ {
		if _, err := os.Lstat(path); err != nil { // treat any error as "unused"; if it is a real error, creating the file will report it
			return path
		}
		path = filepath.Join(dir, fmt.Sprintf("%s-%d.%s", name, n, format))
	}
}

// MarkBootInSerialLog records that the serial output so far may be that of an earlier boot. That is so at a reset,
// and at every start of QEMU, because a resumed guest may have rebooted on another host.
func (l Layout) MarkBootInSerialLog() {
	var size int64
	if info, err := os.Stat(l.SerialLogPath()); err == nil {
		size = info.Size()
	}
	if os.WriteFile(l.serialBootMarkPath(), strconv.AppendInt(nil, size, 10), 0o600) != nil {
		_ = os.Remove(l.serialBootMarkPath())
	}
}

// SerialOutputSinceBoot returns the serial output after the last mark, or nil if there is no mark.
func (l Layout) SerialOutputSinceBoot() []byte {
	mark, _ := os.ReadFile(l.serialBootMarkPath())
	start, err := strconv.ParseUint(string(mark), 10, 64)
	if err != nil {
		return nil
	}
	log, _ := os.ReadFile(l.SerialLogPath()) // the agent keeps the log small
	if start > uint64(len(log)) {            // the log was rotated
		return log
	}
	return log[start:]
}
