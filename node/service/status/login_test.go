package status_test

import (
	"os"
	"path/filepath"
	"testing"

	"vmctl/node/api"
	"vmctl/node/service/agenttest"
	"vmctl/vm/specs"
)

func TestLoginIgnoresEarlierPrompts(t *testing.T) {
	agenttest.WithNode(t, func(t *testing.T, n *agenttest.Agent) {
		id := n.MustCreate(agenttest.Spec("till", specs.ProtectNone))
		layout, log := n.Layout(id), ""
		prompt := func() {
			log += "till login: \n"
			n.Must(os.WriteFile(layout.SerialLogPath(), []byte(log), 0o600))
		}
		expect := func(when string, want bool) {
			if status, err := n.Status.LoginStatus(t.Context(), "till"); err != nil || status.Prompt != want {
				t.Errorf("%s: %+v, %v", when, status, err)
			}
		}
		prompt()
		n.Must(n.Do("till", api.Start))
		expect("after the start of QEMU", false)
		prompt()
		expect("after a prompt", true)
		layout.MarkBootInSerialLog() // needs no state of the agent
		expect("after a reset", false)
		n.Must(os.Remove(filepath.Join(layout.State, "serial.boot")))
		expect("with a QEMU that an older agent started", false)
	})
}
