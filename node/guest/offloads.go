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

// withdrawUDPOffloads sets Spec.NoUDPOffloads before a boot, once every node knows that setting. It cannot be set earlier,
// because a running or saved guest may use the offloads.
func (sta *Starter) withdrawUDPOffloads() error {
	spec := sta.guest.Spec()
	if spec.NoUDPOffloads || !spec.MachineOffersUSO() {
		return nil
	}

	for _, node := range sta.peers.Names() {
		if sta.peers.Info(node).Protocol < protocol.NeededBy(specs.Spec{NoUDPOffloads: true}) { // for a silent node, a later boot decides
			return nil
		}
	}

	err := sta.guest.UpdateOwnedRecord(func(r *records.Guest) { r.Spec.NoUDPOffloads = true })
	if err != nil {
		return fmt.Errorf("turn off the UDP offloads of %s: %w", spec.Name, err)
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
	return sta.withdrawUDPOffloads()
}
