package guest

import (
	"fmt"
	"maps"

	"vmctl/node/records"
)

// storeBootMTUs notes the MTUs of the guest's NICs at its first boot since a stop.
func (sta *Starter) storeBootMTUs() error {
	record := sta.guest.State().Record()
	mtus := record.BootMTUs.On(sta.peers.Offer(), record.Spec)
	if maps.Equal(mtus, record.BootMTUs) {
		return nil
	}

	err := sta.guest.UpdateOwnedRecord(func(r *records.Guest) { r.BootMTUs = mtus })
	if err != nil {
		return fmt.Errorf("store the MTUs of %s: %w", record.Spec.Name, err)
	}
	return nil
}
