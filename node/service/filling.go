package service

import (
	"vmctl/node/api"
	"vmctl/node/guest"
	"vmctl/node/state"
	"vmctl/vm"
)

// refuseIfStreaming returns an error while an instant restore is still streaming the guest's disks
// from a backup.
func refuseFilling(verb string, g *guest.Guest) error {
	now := g.Now()
	from := now.Record.Filling
	if from == nil || from.Whole {
		return nil
	}
	refusal := api.Errorf(api.Conflict, "%s %s: not all of its disks is here yet, the rest comes from backup place %s", verb, g.Name(), from.Place)
	if now.Wanted() {
		return refusal.WithHint("Try again when it is: `vmctl vm show %s` says how far it is.", g.Name())
	}
	return refusal.WithHint("The rest comes while the guest runs: start it with `vmctl vm start %s`.", g.Name())
}

// viewInstantRestore returns the progress of the guest's instant restore, or nil if its disks are
// complete.
func viewFilling(now state.State) *api.Filling {
	from := now.Record.Filling
	if from == nil || from.Whole {
		return nil
	}
	view := &api.Filling{Place: from.Place, Backup: from.Backup, Progress: now.Filled}
	if level := from.Protection.Level; level != vm.ProtectNone {
		view.Protection = level
	}
	return view
}
