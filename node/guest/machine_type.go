package guest

import (
	"fmt"

	"vmctl/node/events"
	"vmctl/node/records"
)

// replaceDroppedMachineType lets a guest boot although this host's QEMU has dropped its machine type.
func (sta *Starter) replaceDroppedMachineType() error {
	g := sta.guest
	spec := g.Spec()
	successor := spec.WithBootableMachine(sta.runner.Host).Machine
	if successor == spec.Machine {
		return nil
	}

	err := g.UpdateOwnedRecord(func(r *records.Guest) { r.Spec.Machine = successor })
	if err != nil {
		return fmt.Errorf("replace the machine type of %s: %w", spec.Name, err)
	}

	text := fmt.Sprintf("%s has the machine type %s now, because the QEMU of node %s has dropped %s", spec.Name, successor, g.NodeName(), spec.Machine)
	sta.journal.Record(events.Warning, "machine-type-replaced", spec.Name, text)
	return nil
}
