package guests_test

import (
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"vmctl/node/cli/clitest"
	"vmctl/node/service/agenttest"
)

func TestEmptyValueRemovesALogin(t *testing.T) {
	key := filepath.Join(t.TempDir(), "key.pub")
	err := os.WriteFile(key, []byte("ssh-ed25519 AAAAC3NzaC1lZDI1NTE5AAAAI"+strings.Repeat("A", 43)), 0o600)
	if err != nil {
		t.Fatal(err)
	}

	agenttest.WithNode(t, func(t *testing.T, n *agenttest.Agent) {
		clitest.MustRun(n, "vmctl vm create web --memory 64M --protection none --user anna --password secret --ssh-key "+key)
		g := n.Guests.Get(n.Show("web").UUID)

		for _, step := range []struct{ flags, want string }{
			{"--password=", "anna 1 false"},
			{"--password secret --ssh-key=", "anna 0 true"},
			{"--password= --user=", " 0 false"},
		} {
			before := g.Spec().CloudInit.Revision
			clitest.MustRun(n, "vmctl vm set web "+step.flags)

			c := g.Spec().CloudInit
			got := fmt.Sprintf("%s %d %t", c.User, len(c.SSHKeys), c.Password != "")
			if got != step.want || c.Revision == before {
				t.Errorf("after %s, the logins are %q, in revision %d after %d", step.flags, got, c.Revision, before)
			}
		}
	})
}
