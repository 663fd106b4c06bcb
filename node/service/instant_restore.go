package service

import (
	"vmctl/node/api"
	"vmctl/node/guest"
	"vmctl/node/state"
	"vmctl/vm"
)

// refuseIfStreaming returns an error while an instant restore is still streaming the guest's disks
// from a backup.
func refuseIfStreaming(verb string, g *guest.Guest) error {
	now := g.State()
	restore := now.Record.Filling
	if restore == nil || restore.Whole {
		return nil
	}
	refusal := api.Errorf(api.Conflict, "%s %s: not all of its disks is here yet, the rest comes from backup place %s", verb, g.Name(), restore.Place)
	if now.ShouldRun() {
		return refusal.WithHint("Try again when it is: `vmctl vm show %s` says how far it is.", g.Name())
	}
	return refusal.WithHint("The rest comes while the guest runs: start it with `vmctl vm start %s`.", g.Name())
}

// viewInstantRestore returns the progress of the guest's instant restore, or nil if its disks are
// complete.
func viewInstantRestore(now state.State) *api.Filling {
	restore := now.Record.Filling
	if restore == nil || restore.Whole {
		return nil
	}
	view := &api.Filling{Place: restore.Place, Backup: restore.Backup, Progress: now.StreamedFraction}
	if level := restore.Protection.Level; level != vm.ProtectNone {
		view.Protection = level
	}
	return view
}
