package devices_test

import (
	"errors"
	"fmt"
	"os"
	"strings"
	"testing"

	"vmctl/node/api"
	"vmctl/node/records"
	"vmctl/node/service/agenttest"
	"vmctl/vm/hostdev"
	"vmctl/vm/specs"
)

func TestOnlyOneOfTwoGuestsGetsADevice(t *testing.T) {
	agenttest.WithPair(t, func(t *testing.T, n *agenttest.Agent) {
		n.Must(n.Devices.Mappings().Set("printer", &records.HostDevice{Type: hostdev.USB, On: map[string]string{"a": "usb:dead:beef"}}))
		spec := agenttest.Spec("till", specs.ProtectNone)
		spec.Devices = []specs.Device{{Name: "printer", Type: hostdev.USB}}
		var loser, winner string
		n.WhileApart(func() {
			loser = n.MustCreate(spec)
			spec.Name, spec.UUID = "rival", "00000000-0000-4000-8000-000000000001"
			winner = n.Peer.MustCreate(spec)
		})
		n.Must(errorOf(n.Devices.Locate(winner, "printer")))
		if _, err := n.Devices.Locate(loser, "printer"); !strings.Contains(fmt.Sprint(err), "guest rival has it too") {
			t.Errorf("the second guest: %v", err)
		}
		v, err := n.Editor.Change(t.Context(), "till", []byte("autostart: true"), false)
		if err != nil || !strings.Contains(fmt.Sprint(v.Warnings), "only rival can use it") {
			t.Errorf("got %q, %v", v.Warnings, err)
		}
	})
}

func TestAddingADeviceReplacesNone(t *testing.T) {
	agenttest.WithNode(t, func(t *testing.T, n *agenttest.Agent) {
		options := api.HostDeviceOptions{Name: "printer", On: map[string]string{n.Node: "usb:04b8:0202"}, Force: true, IfAbsent: true}
		n.Must(errorOf(n.Devices.AddDevice(t.Context(), options, true)))
		n.WantRefusal(errorOf(n.Devices.AddDevice(t.Context(), options, true)), api.Conflict, "already exists")
	})
}

func TestOutdatedEditOfADeviceIsRefused(t *testing.T) {
	agenttest.WithNode(t, func(t *testing.T, n *agenttest.Agent) {
		first := map[string]string{n.Node: "usb:04b8:0202"}
		n.Must(errorOf(n.Devices.AddDevice(t.Context(), api.HostDeviceOptions{Name: "printer", On: first, Force: true}, true)))

		edit := api.HostDeviceOptions{Name: "printer", On: map[string]string{n.Node: "usb:04b8:0203"}, Force: true, IfUnchanged: first}
		n.Must(errorOf(n.Devices.AddDevice(t.Context(), edit, true)))
		n.WantRefusal(errorOf(n.Devices.AddDevice(t.Context(), edit, true)), api.Conflict, "in the meantime")
	})
}

func TestGuestsCannotShareAnIOMMUGroup(t *testing.T) {
	agenttest.WithNode(t, func(t *testing.T, n *agenttest.Agent) {
		mapTo := func(name, card string) error {
			options := api.HostDeviceOptions{Name: name, On: map[string]string{n.Node: "pci:" + card}, Force: true}
			return errorOf(n.Devices.AddDevice(t.Context(), options, true))
		}
		for card, group := range map[string]string{"01:00.0": "7", "02:00.0": "7", "03:00.0": "8", "04:00.0": "7"} {
			dir := n.DeviceRoot + "/sys/bus/pci/devices/0000:" + card
			n.Must(errors.Join(os.MkdirAll(dir, 0o755), os.Symlink("../"+group, dir+"/iommu_group")))
		}
		n.Must(errors.Join(mapTo("gpu", "01:00.0"), mapTo("neighbour", "02:00.0"), mapTo("nic", "03:00.0")))
		with := func(name, device string) specs.Spec {
			spec := agenttest.Spec(name, specs.ProtectNone)
			spec.Devices = []specs.Device{{Name: device}}
			return spec
		}
		n.MustCreate(with("first", "gpu"))
		n.WantRefusal(errorOf(n.Creator.Create(t.Context(), with("second", "neighbour"), false)), api.Conflict, "IOMMU group")
		n.MustCreate(with("second", "nic"))
		n.WantRefusal(mapTo("nic", "04:00.0"), api.Conflict, "IOMMU group")
		n.Must(errorOf(n.Editor.Change(t.Context(), "first", []byte("devices: [{name: gpu}, {name: neighbour}]"), false)))
	})
}

// errorOf discards the result of a command.
func errorOf[T any](_ T, err error) error { return err }
