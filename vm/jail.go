package vm

import (
	"cmp"
	"context"
	"os"
	"path/filepath"
	"slices"

	"vmctl/vm/disk"
	"vmctl/vm/guard"
	"vmctl/vm/host"
	"vmctl/vm/hostdev"
	"vmctl/vm/specs"
)

// jailFor returns the sandbox for the QEMU of a start request, or nil if sandboxing is disabled.
func jailFor(p Platform, r StartRequest) (*guard.Jail, error) {
	if !p.Jail {
		return nil, nil
	}
	s, l := r.Spec, r.Layout
	j := &guard.Jail{User: guard.JailUID(s.UUID), Sockets: l.Runtime, Shown: slices.Clone(p.JailPaths), Devices: []string{"/dev/net/tun"}, Faults: r.Options.Postcopy}
	if program, err := filepath.EvalSymlinks(r.Host.QEMU); err == nil {
		j.Shown = append(j.Shown, guard.JailPathsForProgram(program)...)
	}
	if s.Accel == specs.AccelKVM {
		j.Devices = append(j.Devices, "/dev/kvm")
	}
	if s.EnablesVhost() && !r.Options.NoVhost {
		j.Devices = append(j.Devices, host.VhostDevice)
	}
	log, err := os.OpenFile(l.SerialLogPath(), os.O_CREATE|os.O_WRONLY, 0o600)
	if err = cmp.Or(err, log.Close()); err == nil && s.HasTPM() {
		err = os.MkdirAll(string(l.TPMStateDir()), 0o700)
	}
	for _, path := range append([]string{l.RAMPath(), l.SerialLogPath(), l.CloudInitSeedPath(), l.KernelPath(), l.InitrdPath(), string(l.TPMStateDir())}, r.Options.CDs...) {
		if _, err := os.Stat(path); err == nil {
			j.Own = append(j.Own, path)
		}
	}
	for _, d := range s.Disks {
		switch file := l.DiskFile(d, r.Options.UseReplicaDisks); {
		case disk.IsRBD(file.Path):
			j.Network = true
		case disk.IsDevice(file.Path):
			j.Devices = append(j.Devices, file.Path)
		case file.Path != d.Path:
			j.Own = append(j.Own, file.Path)
		default:
			needs, needsErr := disk.ResolveReferencedFiles(d.Path, d.Format, r.OtherGuestsDisks)
			j.AddExternalDisk(d.Path, needs)
			err = cmp.Or(err, needsErr)
		}
	}
	j.Uevents = s.HasDevice(hostdev.USB)
	for _, card := range r.Options.Cards {
		j.Devices, j.Shown, j.LockMemory = append(j.Devices, card.VFIONodes()...), append(j.Shown, card.Paths...), true
	}
	for _, n := range s.NICs {
		j.Network = j.Network || n.Type == specs.NICUser
		for _, text := range n.Forward {
			port, _ := specs.ParsePortForward(text)
			j.LowPorts = j.LowPorts || port.Host.Port() < 1024
		}
	}
	return j, err
}

// externalDiskNeeds reports whether path is a user-supplied disk image of the spec (Disk.Path). If
// so, it returns the image's data and backing files, which QEMU's sandbox must contain too.
func externalDiskNeeds(s specs.Spec, path string) (needs disk.ReferencedFiles, found bool, err error) {
	i := slices.IndexFunc(s.Disks, func(d specs.Disk) bool { return d.Path == path })
	if i >= 0 {
		needs, err = disk.ResolveReferencedFiles(path, s.Disks[i].Format, nil) // nil: conflicts with other guests' disks are checked when the disk is added
	}
	return needs, i >= 0, err
}

// jailedMonitor wraps a QMP connection. If QEMU is sandboxed, the files that a command opens are
// first mounted into the sandbox.
type jailedMonitor struct {
	Monitor
	door *guard.JailMounter
}

func (c jailedMonitor) Execute(ctx context.Context, command string, args, reply any) error {
	return c.door.ExecuteQMP(ctx, c.Monitor, command, args, reply)
}
