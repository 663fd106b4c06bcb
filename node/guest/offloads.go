package guest

import (
	"fmt"

	"vmctl/node/cluster"
	"vmctl/node/protocol"
	"vmctl/node/records"
	"vmctl/vm/specs"
)

// nodeInfos returns what the nodes have reported of themselves. Peers implements it.
type nodeInfos interface {
	Names() []string
	Info(node string) cluster.NodeInfo
	Offer() specs.Offer
}

// decideUDPOffloads sets Spec.NoUDPOffloads before a boot, once every node knows that setting. It cannot be set earlier,
// because a running or saved guest may use the offloads. It clears the setting beside a node that does not know it, as after a
// downgrade, because that node could hold no replica.
func (sta *Starter) decideUDPOffloads() error {
	spec := sta.guest.Spec()
	if !spec.MachineOffersUSO() {
		return nil
	}

	needed := protocol.NeededBy(specs.Spec{NoUDPOffloads: true})
	withdraw := true
	for _, node := range sta.peers.Names() {
		speaks := sta.peers.Info(node).Protocol
		isUndecided := speaks == protocol.Unknown && !spec.NoUDPOffloads // a silent node changes nothing
		if speaks.IsBefore(needed) || isUndecided {
			withdraw = false
		}
	}
	if withdraw == spec.NoUDPOffloads {
		return nil
	}

	err := sta.guest.UpdateOwnedRecord(func(r *records.Guest) { r.Spec.NoUDPOffloads = withdraw })
	if err != nil {
		return fmt.Errorf("change the UDP offloads of %s: %w", spec.Name, err)
	}
	return nil
}

// fitHardwareForBoot makes the changes of the guest's hardware that only a boot allows.
func (sta *Starter) fitHardwareForBoot() error {
	err := sta.replaceDroppedMachineType()
	if err != nil {
		return err
	}
	err = sta.storeBootMTUs()
	if err != nil {
		return err
	}
	return sta.decideUDPOffloads()
}
