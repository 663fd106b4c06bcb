package service

import (
	"vmctl/node/records"
	"vmctl/vm"
)

func (c *GuestCommands) removedNames() records.Settings[string] {
	return records.Settings[string]{DB: c.DB, Kind: "removed-guest", NotifyPeer: c.RecordSyncer.TriggerSync}
}

// RemovedGuestNames returns, by UUID, the last names of the guests that were renamed and later removed. Their
// snapshots and backups may have a name that has since passed to another guest.
func (c *GuestCommands) RemovedGuestNames() map[string]string {
	names, err := c.removedNames().All()
	if err != nil {
		c.Log.Warn("cannot read the names of removed guests", "error", err)
	}
	return names
}

// rememberName records the name of a guest that is about to be removed, if the guest ever had another.
func (c *GuestCommands) rememberName(spec vm.Spec) error {
	if spec.OriginalName == "" && c.RemovedGuestNames()[spec.UUID] == "" {
		return nil
	}
	return c.removedNames().Set(spec.UUID, &spec.Name)
}
