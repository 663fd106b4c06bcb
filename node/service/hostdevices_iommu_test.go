package service

import (
	"errors"
	"os"
	"testing"

	"vmctl/node/api"
	"vmctl/vm"
)

func TestGuestsCannotShareAnIOMMUGroup(t *testing.T) {
	withNode(t, func(t *testing.T, n *testNode) {
		n.DeviceHost.Root = t.TempDir()
		mapTo := func(name, card string) error {
			options := api.HostDeviceOptions{Name: name, On: map[string]string{n.Node: "pci:" + card}, Force: true}
			return errorOf(HostDeviceService{Commands: n.GuestCommands}.AddDevice(t.Context(), options, true))
		}
		for card, group := range map[string]string{"01:00.0": "7", "02:00.0": "7", "03:00.0": "8", "04:00.0": "7"} {
			dir := n.DeviceHost.Root + "/sys/bus/pci/devices/0000:" + card
			mustSucceed(t, errors.Join(os.MkdirAll(dir, 0o755), os.Symlink("../"+group, dir+"/iommu_group")))
		}
		mustSucceed(t, errors.Join(mapTo("gpu", "01:00.0"), mapTo("neighbour", "02:00.0"), mapTo("nic", "03:00.0")))
		with := func(name, device string) vm.Spec {
			spec := guestSpec(name, vm.ProtectNone)
			spec.Devices = []vm.Device{{Name: device}}
			return spec
		}
		n.mustCreate(with("first", "gpu"))
		wantRefusal(t, errorOf(n.Create(t.Context(), with("second", "neighbour"), false)), api.Conflict, "IOMMU group")
		n.mustCreate(with("second", "nic"))
		wantRefusal(t, mapTo("nic", "04:00.0"), api.Conflict, "IOMMU group")
		mustSucceed(t, errorOf(n.Change(t.Context(), "first", []byte("devices: [{name: gpu}, {name: neighbour}]"), false)))
	})
}
