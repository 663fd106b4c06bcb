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
	restore := now.Record().InstantRestore
	if restore == nil || restore.Complete {
		return nil
	}
	refusal := api.Errorf(api.Conflict, "%s %s: its disks are still being streamed from backup target %s", verb, g.Name(), restore.Target)
	if now.ShouldRun() {
		return refusal.WithHint("Try again when they are complete; `vmctl vm show %s` shows the progress.", g.Name())
	}
	return refusal.WithHint("The disks are streamed only while the guest runs: start it with `vmctl vm start %s`.", g.Name())
}

// viewInstantRestore returns the progress of the guest's instant restore, or nil if its disks are
// complete.
func viewInstantRestore(now state.State) *api.InstantRestoreProgress {
	restore := now.Record().InstantRestore
	if restore == nil || restore.Complete {
		return nil
	}
	view := &api.InstantRestoreProgress{Place: restore.Target, Backup: restore.Backup, Progress: now.InstantRestoreProgress()}
	if level := restore.Protection.Level; level != vm.ProtectNone {
		view.Protection = level
	}
	return view
}
