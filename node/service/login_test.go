package service

import (
	"os"
	"path/filepath"
	"testing"

	"vmctl/node/api"
	"vmctl/vm"
)

func TestLoginIgnoresEarlierPrompts(t *testing.T) {
	withNode(t, func(t *testing.T, n *testNode) {
		id := n.mustCreate(guestSpec("till", vm.ProtectNone))
		layout, log := n.layout(id), ""
		prompt := func() {
			log += "till login: \n"
			mustSucceed(t, os.WriteFile(layout.SerialLogPath(), []byte(log), 0o600))
		}
		expect := func(when string, want bool) {
			if status, err := n.LoginStatus(t.Context(), "till"); err != nil || status.Prompt != want {
				t.Errorf("%s: %+v, %v", when, status, err)
			}
		}
		prompt()
		mustSucceed(t, n.do("till", api.Start))
		expect("after the start of QEMU", false)
		prompt()
		expect("after a prompt", true)
		layout.MarkBootInSerialLog() // needs no state of the agent
		expect("after a reset", false)
		mustSucceed(t, os.Remove(filepath.Join(layout.State, "serial.boot")))
		expect("with a QEMU that an older agent started", false)
	})
}
