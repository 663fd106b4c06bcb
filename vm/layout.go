package vm

import (
	"fmt"
	"os"
	"path/filepath"
)

// Layout is where a guest's files are on this host.
//
//	State    <state-dir>/guests/<uuid>      survives a reboot of the host
//	Runtime  <runtime-dir>/g/<8 of uuid>    sockets; short, for a socket's path is
//	RAMFile  <ram-dir>/<uuid>.ram           on tmpfs
type Layout struct {
	State   string
	Runtime string
	RAMFile string
	// Moved are the disks, by name, that are not where they were made. They belong to the
	// guest as those in its directory do.
	Moved map[string]DiskFile
}

// maxSocket is the longest path of a unix socket, with its closing zero.
const maxSocket = 104

// NewLayout places the guest with this UUID.
func NewLayout(stateDir, runtimeDir, ramDir, uuid string) Layout {
	return Layout{
		State:   filepath.Join(stateDir, "guests", uuid),
		Runtime: filepath.Join(runtimeDir, "g", uuid[:min(8, len(uuid))]),
		RAMFile: filepath.Join(ramDir, uuid+".ram"),
	}
}

// Check refuses directories too deep for unix sockets.
func (l Layout) Check() error {
	for _, path := range []string{l.AgentQMP(), l.GuardQMP(), l.Serial(), l.GuestAgent(), l.Guard(), l.VNC(), l.Backing(), l.Sentinel()} {
		if len(path) >= maxSocket {
			return fmt.Errorf("socket path %s has %d characters, a unix socket takes %d: use a shorter runtime directory",
				path, len(path), maxSocket-1)
		}
	}
	return nil
}

// RAM is the guest's memory as a file.
func (l Layout) RAM() string { return l.RAMFile }

// AgentQMP is the QMP socket of the agent. QEMU serves one client per socket.
func (l Layout) AgentQMP() string { return filepath.Join(l.Runtime, "qmp.sock") }

// GuardQMP is the QMP socket of the guard.
func (l Layout) GuardQMP() string { return filepath.Join(l.Runtime, "gqmp.sock") }

// Serial is the socket of the guest's serial console.
func (l Layout) Serial() string { return filepath.Join(l.Runtime, "serial.sock") }

// GuestAgent is the socket that leads to the agent inside the guest.
func (l Layout) GuestAgent() string { return filepath.Join(l.Runtime, "qga.sock") }

// VNC is the socket of the guest's screen, if it has one.
func (l Layout) VNC() string { return filepath.Join(l.Runtime, "vnc.sock") }

// Guard is the socket of the guard.
func (l Layout) Guard() string { return filepath.Join(l.Runtime, "guard.sock") }

// Sentinel is the socket at which the guard watches the server of the activity log.
func (l Layout) Sentinel() string { return filepath.Join(l.Runtime, "watch.sock") }

// ActivityLog is the file that the guard removes when nobody serves it.
func (l Layout) ActivityLog() string { return filepath.Join(l.State, "activity.log") }

// Seed is the disk from which cloud-init sets the guest up, if it has one.
func (l Layout) Seed() string { return filepath.Join(l.Runtime, "seed.iso") }

// TPMSocket leads to the guest's TPM, if it has one.
func (l Layout) TPMSocket() string { return filepath.Join(l.Runtime, "tpm.sock") }

// TPM is where that has its files.
func (l Layout) TPM() Dir { return Dir(filepath.Join(l.State, "tpm")) }

// Backing is where disks whose content is still elsewhere read what they lack.
func (l Layout) Backing() string { return filepath.Join(l.Runtime, "base.sock") }

// Output are the sockets through which QEMU gives what card i sends, and takes it back.
func (l Layout) Output(i int) (out, in string) {
	return filepath.Join(l.Runtime, fmt.Sprintf("out%d.sock", i)), filepath.Join(l.Runtime, fmt.Sprintf("in%d.sock", i))
}

// Distrusted exists once the audit has caught the dirty page tracker of the running QEMU in a miss.
func (l Layout) Distrusted() string { return filepath.Join(l.Runtime, "distrusted") }

// GuardConfig is what the guard is told at launch.
func (l Layout) GuardConfig() string { return filepath.Join(l.Runtime, "guard.json") }

// Exit is where the guard records how QEMU ended.
func (l Layout) Exit() string { return filepath.Join(l.State, "exit.json") }

// SerialLog has everything the guest wrote to its serial console.
func (l Layout) SerialLog() string { return filepath.Join(l.State, "serial.log") }

// QEMULog has what QEMU wrote to standard error.
func (l Layout) QEMULog() string { return filepath.Join(l.State, "qemu.log") }

// Boot is the directory of the copies of kernel, initrd and CDs.
func (l Layout) Boot() string { return filepath.Join(l.State, "boot") }

// Kernel is the guest's own copy of its kernel.
func (l Layout) Kernel() string { return filepath.Join(l.Boot(), "kernel") }

// Initrd is the guest's own copy of its initrd.
func (l Layout) Initrd() string { return filepath.Join(l.Boot(), "initrd") }

// Disks is the directory of the disks made for the guest.
func (l Layout) Disks() string { return filepath.Join(l.State, "disks") }

// DiskFile is one disk as a file of this host.
type DiskFile struct {
	Path   string
	Format string
}

// Disk is where d is on this host. If it was not moved, a replica is raw and in the
// guest's own directory, whatever the disk was on the node it came from.
func (l Layout) Disk(d Disk, replica bool) DiskFile {
	if file, ok := l.Moved[d.Name]; ok {
		return file
	}
	if replica {
		return DiskFile{filepath.Join(l.Disks(), d.Name+"."+FormatRaw), FormatRaw}
	}
	if d.Path != "" {
		return DiskFile{d.Path, d.Format}
	}
	return DiskFile{filepath.Join(l.Disks(), d.Name+"."+d.Format), d.Format}
}

// NewDiskPath is a path in a directory that no file has yet, for a disk of that name.
func NewDiskPath(dir, name, format string) string {
	path := filepath.Join(dir, name+"."+format)
	for n := 2; ; n++ {
		if _, err := os.Lstat(path); err != nil { // if it cannot be looked at, whoever makes it says why
			return path
		}
		path = filepath.Join(dir, fmt.Sprintf("%s-%d.%s", name, n, format))
	}
}
