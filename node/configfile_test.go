package node_test

import (
	"cmp"
	"context"
	"os"
	"path/filepath"
	"testing"

	"vmctl/node"
	"vmctl/node/api"
)

// configFileAgent starts an agent from a config file, overriding only its directories and test
// defaults.
type configFileAgent struct {
	config node.Config
	path   string
}

func newConfigFileAgent(t *testing.T) configFileAgent {
	t.Helper()
	return configFileAgent{newConfig(t, "a"), filepath.Join(t.TempDir(), "vmctl.yaml")}
}

func (w configFileAgent) write(t *testing.T, text string) {
	t.Helper()
	if err := os.WriteFile(w.path, []byte(text), 0o600); err != nil {
		t.Fatal(err)
	}
}

func (w configFileAgent) complete(c *node.Config) {
	c.StateDir, c.RuntimeDir, c.Log = w.config.StateDir, w.config.RuntimeDir, w.config.Log
	c.RAMDir, c.Accel = cmp.Or(c.RAMDir, w.config.RAMDir), cmp.Or(c.Accel, w.config.Accel)
}

func (w configFileAgent) run(t *testing.T) *agent {
	t.Helper()
	return runAgentWith(t, w.config, func(ctx context.Context, ready func(*node.Node)) error {
		return node.RunWithConfigFile(ctx, w.path, w.complete, ready)
	})
}

// TestInvalidConfigWithoutFallback checks that an agent with an invalid config file does not start
// if no earlier settings were saved. It must not start either if the saved settings may belong to
// another state directory, whose failover votes are stale.
func TestInvalidConfigWithoutFallback(t *testing.T) {
	t.Parallel()
	w := newConfigFileAgent(t)
	refused := func(text, wantText string) {
		t.Helper()
		w.write(t, text)
		err := node.RunWithConfigFile(t.Context(), w.path, w.complete, func(*node.Node) { t.Errorf("%q: the agent started", text) })
		wantError(t, text, err, api.Usage, wantText)
	}
	refused("nmae: a\n", "line 1")
	w.write(t, "name: a\n")
	w.run(t).stop()
	refused("name: a\nstate-dri: /srv/vmctl\n", "did you mean \"state-dir\"")
	refused(" nmae: a\n state-dir: /srv/vmctl\n", "did you mean \"name\"")
}
