package crashes

import (
	"os"
	"runtime"
	"testing"

	"vmctl/node/service/agenttest"
)

// An agent does not wait for the handlers of its requests. One whose commit has failed would undo its work in the next agent's files.
func TestHandlerOfADeadAgentHasNoEffect(t *testing.T) {
	agenttest.WithNode(t, func(t *testing.T, n *agenttest.Agent) {
		path := n.WriteScript("new-disk", "")
		n.Site.Inject(agenttest.AgentKill, "a")
		go func() {
			for range 20_000 {
				_ = os.Remove(path)
				runtime.Gosched()
			}
		}()
		n.Restart()

		_, err := os.Stat(path)
		if err != nil {
			t.Errorf("a goroutine of the dead agent has reached the host's files: %v", err)
		}
	})
}
