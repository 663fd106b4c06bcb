package service

import (
	"fmt"
	"strings"
	"testing"

	"vmctl/node/records"
	"vmctl/vm"
	"vmctl/vm/hostdev"
)

func TestOnlyOneOfTwoGuestsGetsADevice(t *testing.T) {
	withPair(t, func(t *testing.T, n *testNode) {
		mustSucceed(t, n.deviceMappings().Set("printer", &records.HostDevice{Type: hostdev.USB, On: map[string]string{"a": "usb:dead:beef"}}))
		spec := guestSpec("till", vm.ProtectNone)
		spec.Devices = []vm.Device{{Name: "printer", Type: hostdev.USB}}
		loser := n.mustCreate(spec)
		spec.Name, spec.UUID = "rival", "00000000-0000-4000-8000-000000000001"
		mustSucceed(t, errorOf(n.LocateGuestDevice(n.addPeerGuest(spec), "printer")))
		if _, err := n.LocateGuestDevice(loser, "printer"); !strings.Contains(fmt.Sprint(err), "guest rival has it too") {
			t.Errorf("the second guest: %v", err)
		}
		v, err := n.Change(t.Context(), "till", []byte("autostart: true"), false)
		if err != nil || !strings.Contains(fmt.Sprint(v.Warnings), "only rival can use it") {
			t.Errorf("got %q, %v", v.Warnings, err)
		}
	})
}
