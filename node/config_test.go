package node_test

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"vmctl/node"
	"vmctl/node/api"
	"vmctl/node/events"
	"vmctl/node/fence"
	"vmctl/node/records"
	"vmctl/store"
	"vmctl/store/needtest"
)

// TestConfigFile checks that a config file is either parsed completely or rejected, and that
// durations use the same syntax as flags.
func TestConfigFile(t *testing.T) {
	read := func(text string) (node.Config, error) {
		t.Helper()
		file := filepath.Join(t.TempDir(), "c")
		if err := os.WriteFile(file, []byte(text), 0o600); err != nil {
			t.Fatal(err)
		}
		return node.ReadConfig(file)
	}
	if _, err := read("\n"); err != nil {
		t.Errorf("an empty file keeps the agent from starting: %v", err)
	}
	for text, wantText := range map[string]string{
		" name: a\nlisten: 127.0.0.1:1\n":     "line 2: the file continues after the end of the document",
		"name: a\n---\nlisten: 127.0.0.1:1\n": "second YAML document",
		"nmae: a\n":                           `unknown field "nmae" of the settings; did you mean "name"?`,
		"timeout: 3\n":                        "`fence: {timeout: ...}`",
		"kept-for: long\n":                    `kept-for: "long" is not a time`,
		"thresholds: {host-cup: 80}\n":        `unknown field "host-cup" of thresholds; did you mean "host-cpu"?`,
		"thresholds: {guests: [{fan: 1}]}\n":  `unknown field "fan" of a guest of thresholds`,
	} {
		_, err := read(text)
		wantError(t, text, err, api.Usage, wantText)
	}
	config, err := read("---\nname: a\nkept-for: 7d\nshutdown-timeout: 120\nkept-copies: 3\n")
	if err != nil || config.Name != "a" || config.KeptFor != 7*24*time.Hour || config.ShutdownTimeout != 2*time.Minute || config.KeptCopies != "3" {
		t.Errorf("%+v, %v", config, err)
	}
	config, err = read("thresholds: {host-cpu: 80, disk-full: 7d, guests: [{vm: db, memory: 99, checkpoint-age: 10}]}\n")
	if own := config.Thresholds; err != nil || *own.HostCPU != 80 || *own.DiskFull != 7*24*time.Hour || own.GuestMemory != nil ||
		*own.Guests[0].Memory != 99 || *own.Guests[0].CheckpointAge != 10*time.Second {
		t.Errorf("%+v, %v", own, err)
	}
	if _, err := read("# nothing yet\n"); err != nil {
		t.Error(err)
	}
}

// TestConfigWithoutSecrets checks what a support report shows of the configuration.
func TestConfigWithoutSecrets(t *testing.T) {
	config := node.Config{
		Name:   "a",
		Fence:  &fence.Device{Agent: "fence_ipmilan", Options: map[string]string{"password": "hunter2"}},
		Notify: events.NotifyConfig{{Webhook: "https://example.org/hunter2"}},
	}
	settings, err := config.WithoutSecrets()
	if err != nil || settings["name"] != "a" || settings["fence"] != "fence_ipmilan" || strings.Contains(fmt.Sprint(settings), "hunter2") {
		t.Errorf("%v, %v", settings, err)
	}
}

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
	needtest.QEMU(t)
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

// TestStateDirChangedAcrossReboot checks that a changed state directory is detected after a reboot.
// No QEMU runs then and the runtime directory is empty, so only the record next to the config file
// shows the change.
func TestStateDirChangedAcrossReboot(t *testing.T) {
	needtest.QEMU(t)
	config, file := newConfig(t, "a"), filepath.Join(t.TempDir(), "vmctl.yaml")
	check := func(err error) {
		t.Helper()
		if err != nil {
			t.Fatal(err)
		}
	}
	boot := func(stateDir string) func(context.Context, func(*node.Node)) error {
		check(os.RemoveAll(config.RuntimeDir))
		check(os.WriteFile(file, []byte("state-dir: "+stateDir+"\n"), 0o600))
		return func(ctx context.Context, ready func(*node.Node)) error {
			return node.RunWithConfigFile(ctx, file, func(c *node.Config) {
				c.Name, c.RuntimeDir, c.RAMDir, c.Accel, c.Log = config.Name, config.RuntimeDir, config.RAMDir, config.Accel, config.Log
			}, ready)
		}
	}
	refusal := func(stateDir string) error {
		ctx, cancel := context.WithCancel(t.Context())
		defer cancel()
		return boot(stateDir)(ctx, func(*node.Node) { cancel() })
	}
	unused, old, moved := config.StateDir+"0", config.StateDir+"1", config.StateDir+"2"
	runAgentWith(t, config, boot(unused)).stop() // a node without guests or a cluster may switch directories
	db, err := store.Open(filepath.Join(unused, "vmctl.db"), store.Options{Schema: records.Schema, Log: config.Log})
	check(err)
	check(errors.Join(db.Update(func(tx *store.Tx) error { return tx.RequireFeature(records.FeatureFastFailover) }), db.Close())) // whatever it has once run
	a := runAgentWith(t, config, boot(old))
	check(errOf(a.Create(t.Context(), []byte("{name: db, memory: 32M, disks: [{size: 1M}]}"))))
	a.stop()

	wantError(t, "an empty directory", refusal(moved), api.Conflict, "guests or cluster are in "+old)
	wantError(t, "an earlier directory", refusal(unused), api.Conflict, "guests or cluster are in "+old)
	check(os.Rename(old, moved))
	wantError(t, "a misspelled directory", refusal(moved+"x"), api.Conflict, "neither has this node's database")
	check(errOf(runAgentWith(t, config, boot(moved)).VM(t.Context(), "db")))
}
