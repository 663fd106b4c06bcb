package hardware

import (
	"slices"

	"vmctl/node/api"
	"vmctl/node/records"
	"vmctl/node/service"
	"vmctl/store"
	"vmctl/vm"
	"vmctl/vm/specs"
)

// ClusterAddresses returns the addresses of the cluster's hosts, witness and services.
func ClusterAddresses(base service.Base) (reserved vm.Reservations) {
	reserved.Cluster, reserved.OnBridge = base.Peers.Addresses()
	if err := reserveVirtualIPs(reserved.OnBridge, base.DB); err != nil {
		base.Log.Debug("cannot reserve the addresses of services", "error", err)
	}
	return reserved
}

// reserveVirtualIPs adds the addresses of the load-balanced services. Their backends only talk to them, and claim none.
func reserveVirtualIPs(onBridge map[string][]specs.LinkAddress, db *store.DB) error {
	services, err := records.NewSharedSettings[api.LoadBalancedService](db, records.KindService, nil).All()
	for _, s := range services {
		onBridge[s.Bridge] = append(onBridge[s.Bridge], specs.LinkAddress{Prefix: s.Address})
	}
	return err
}

// CheckAddressesAreFree refuses a static address of a host, the witness or a service, unless the NIC may claim it. It skips those
// that old had too.
func (s *Service) CheckAddressesAreFree(verb string, spec, old specs.Spec) error {
	if len(spec.StaticAddresses()) == 0 {
		return nil
	}

	reserved := ClusterAddresses(s.Base)
	known := reserved.Blocked(old)
	for _, address := range reserved.Blocked(spec) {
		if !slices.Contains(known, address) {
			return api.Errorf(api.Usage, "%s %s: %s is the address of a host, the witness or a service, so nic %d would block it",
				verb, spec.Name, address.Addr(), max(address.NIC, 0)).
				WithHint("Choose another address, or give the NIC any-address=on.")
		}
	}
	return nil
}
