package capacity

import (
	"vmctl/node/api"
	"vmctl/node/events"
	"vmctl/node/guest"
	"vmctl/vm/disk"
	"vmctl/vm/ptrace"
	"vmctl/vm/specs"
)

// LacksFlushFilter is hardware.Service.LacksFlushFilter.
func (s *Service) LacksFlushFilter() bool { return s.hardware.LacksFlushFilter() }

// AdmitSATADisks refuses the start of a guest with the given spec if this host could lose what it commits to a SATA disk.
func (s *Service) AdmitSATADisks(g *guest.Guest, spec specs.Spec) error {
	if !spec.DropsFUA() || !s.LacksFlushFilter() {
		return nil
	}

	for _, d := range spec.Disks {
		if d.NeedsFlushesIn(g.DiskFile(d).Format) {
			return qcow2Refusal(g, d)
		}
	}
	return ptraceRefusal(spec.Name, ptrace.Check())
}

func qcow2Refusal(g *guest.Guest, d specs.Disk) error {
	refusal := api.Errorf(api.Unsafe, "start %s: this host's QEMU can lose commits to disk %s, a qcow2 image on SATA", g.Name(), d.Name)
	file := g.DiskFile(d)
	switch {
	case g.State().Record().InstantRestore != nil:
		return refusal.WithHint("vmctl converts it to raw once it has been streamed, which `vmctl backup finish %s` waits for.", g.Name())
	case file.Path != d.Path && disk.HasInternalSnapshots(file.Path, file.Format):
		return refusal.WithHint("vmctl is converting it, and keeps its internal snapshots aside. `vmctl vm disk move %s %s %s --format raw --force` would discard them.",
			g.Name(), d.Name, api.DefaultDirectory)
	}
	return refusal.WithHint("`vmctl vm disk move %s %s %s --format raw` converts it.", g.Name(), d.Name, api.DefaultDirectory)
}

func ptraceRefusal(name string, forbidden error) error {
	if forbidden == nil {
		return nil
	}
	return api.Errorf(api.Unsafe, "start %s: without ptrace, this host's QEMU can lose commits to SATA disks: %s", name, events.JoinLines(forbidden.Error())).
		WithHint("Let the agent use ptrace, as `vmctl doctor` explains. If the guest has virtio drivers, run `vmctl vm set %s --bus virtio`.", name)
}
