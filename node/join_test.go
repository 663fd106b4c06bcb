package node_test

import (
	"os"
	"path/filepath"
	"strings"
	"testing"

	"vmctl/node/api"
	"vmctl/node/fence"
	"vmctl/node/transport"
)

func TestInitTokenJoin(t *testing.T) {
	t.Parallel()
	a, b := startPair(t)
	ctx := t.Context()
	for _, n := range []*agent{a, b} {
		cluster, err := n.Cluster(ctx)
		if err != nil || cluster.Name != "shop" || cluster.Mode != "none" || cluster.Self != n.config.Name || len(cluster.Members) != 2 {
			t.Errorf("%+v, %v", cluster, err)
		}
		wantError(t, "a second cluster", errOf(n.Init(ctx, "bank")), api.Conflict, "already in cluster shop")
		wantError(t, "a join of a member", errOf(n.Join(ctx, a.addr, a.token(t))), api.Conflict, "already in cluster shop")
		if ha, err := n.HA(ctx); err != nil || ha.Peer == nil || !ha.Peer.Reachable {
			t.Errorf("%+v, %v", ha, err)
		}
	}
	b.stop()
	b = runAgent(t, b.config)
	eventually(t, "a restarted node to be heard again", func() bool {
		cluster, err := a.Cluster(ctx)
		return err == nil && cluster.Members[1].Reachable
	})
	if cluster, err := b.Cluster(ctx); err != nil || cluster.Name != "shop" {
		t.Errorf("the cluster after a restart: %+v, %v", cluster, err)
	}
}

func TestUsedAndForeignTokens(t *testing.T) {
	t.Parallel()
	a, b := startAgent(t, "a"), startAgent(t, "b")
	ctx := t.Context()
	if _, err := a.Init(ctx, "shop"); err != nil {
		t.Fatal(err)
	}
	token := a.token(t)
	if _, err := b.Join(ctx, a.addr, token); err != nil {
		t.Fatal(err)
	}
	if _, err := b.Leave(ctx); err != nil {
		t.Fatal(err)
	}
	wantError(t, "a used token", errOf(b.Join(ctx, a.addr, token)), api.Unsafe, "used already, by b")
	if _, err := b.Join(ctx, a.addr, a.token(t)); err != nil {
		t.Errorf("a rejoining node: %v", err)
	}
	witnessToken := "vmctl-g6FrpHdpdG5lc3M" // a witness token, and a truncated one
	wantError(t, "a token of the wrong kind", errOf(startAgent(t, "c").Join(ctx, a.addr, witnessToken)), api.Usage, "token")
	wantError(t, "a join token for a witness", errOf(a.AddWitness(ctx, a.addr, a.token(t))), api.Usage,
		"what is needed is a witness token, which `vmctl witness token` prints")
	wantError(t, "no witness to remove", a.RemoveWitness(ctx), api.NotFound, "there is none")
}

func TestStartRefused(t *testing.T) {
	t.Parallel()
	a := startAgent(t, "a")
	second := newConfig(t, "a")
	second.StateDir = a.config.StateDir
	e := startError(t, second)
	wantError(t, "a second agent on a state directory", e, api.Conflict, "in use by another process")

	second = newConfig(t, "b")
	second.RuntimeDir = a.config.RuntimeDir
	wantError(t, "a second agent on a runtime directory", startError(t, second), api.Conflict, "--runtime-dir")

	second = newConfig(t, "b")
	second.Listen = transport.AddrList(a.addr)
	wantError(t, "a second agent on an address", startError(t, second), api.Conflict, "--listen")
	if _, err := a.Status(t.Context()); err != nil {
		t.Errorf("the first agent after the refused starts: %v", err)
	}

	if _, err := a.Init(t.Context(), "shop"); err != nil { // only a cluster member refuses a change of its name
		t.Fatal(err)
	}
	a.stop()
	renamed := a.config
	renamed.Name = "b"
	wantError(t, "another name", startError(t, renamed), api.Conflict, "--name a")

	file := filepath.Join(a.config.StateDir, "vmctl.db")
	for what, test := range map[string]struct {
		change func(*agent)
		code   api.Code
		say    string
	}{
		"a state directory below a file": {func(n *agent) { n.config.StateDir = filepath.Join(file, "x") }, api.Failed, "not a directory"},
		"a state directory in proc":      {func(n *agent) { n.config.StateDir = "/proc/vmctl" }, api.Failed, "/proc/vmctl"},
		"no state directory":             {func(n *agent) { n.config.StateDir = "" }, api.Usage, "--state-dir"},
		"no runtime directory":           {func(n *agent) { n.config.RuntimeDir = "" }, api.Usage, "--runtime-dir"},
		"a long runtime directory":       {func(n *agent) { n.config.RuntimeDir += strings.Repeat("/long", 20) }, api.Usage, "shorter"},
		"a name with a slash":            {func(n *agent) { n.config.Name = "a/b" }, api.Usage, "lower-case"},
		"a name of dots":                 {func(n *agent) { n.config.Name = ".." }, api.Usage, "lower-case"},
		"an address without a port": {
			func(n *agent) { n.config.Listen = "127.0.0.1" }, api.Usage,
			`--listen: "127.0.0.1" has no port: write 127.0.0.1:7440`,
		},
		"another host's address": {func(n *agent) { n.config.Listen = "192.0.2.1:7440" }, api.Usage, "192.0.2.1"},
		"an advertised nonsense": {func(n *agent) { n.config.Advertise = "nonsense" }, api.Usage, "--advertise"},
		"an accelerator":         {func(n *agent) { n.config.Accel = "turbo" }, api.Usage, "turbo"},
	} {
		n := &agent{config: newConfig(t, "n")}
		test.change(n)
		wantError(t, what, startError(t, n.config), test.code, test.say)
	}
}

// fenceScript is a fence agent that reports the power state stored in a file next to it.
const fenceScript = `#!/bin/sh
action=
while read -r line; do case $line in action=*) action=${line#*=};; esac; done
case $action in
metadata) echo '<?xml version="1.0" ?><resource-agent name="f"><parameters/>' \
	'<actions><action name="on"/><action name="off"/><action name="reboot"/><action name="status"/></actions></resource-agent>';;
status) echo "Status: $(cat "$(dirname "$0")/power")"; [ "$(cat "$(dirname "$0")/power")" = ON ] || exit 2;;
esac
`

// newFenceDevice returns a fence device that reports the given power state.
func newFenceDevice(t *testing.T, power string) *fence.Device {
	t.Helper()
	dir := t.TempDir()
	for name, text := range map[string]string{"agent": fenceScript, "power": power} {
		if err := os.WriteFile(filepath.Join(dir, name), []byte(text), 0o755); err != nil {
			t.Fatal(err)
		}
	}
	return &fence.Device{Agent: filepath.Join(dir, "agent")}
}

// TestQuorumModes checks which changes of the quorum mode are refused, and what the nodes report
// after a change.
func TestQuorumModes(t *testing.T) {
	t.Parallel()
	a, b := startPair(t)
	ctx := t.Context()
	set := func(n *agent, change api.ModeChange) error { return errOf(n.SetMode(ctx, change)) }
	wantError(t, "an unknown mode", set(a, api.ModeChange{Mode: "luck"}), api.Usage, "none, fence or bias")
	wantError(t, "the mode witness", set(a, api.ModeChange{Mode: "witness"}), api.Usage, "witness add")
	wantError(t, "a bias to nobody", set(a, api.ModeChange{Mode: "bias", Bias: "c"}), api.Usage, "--bias")
	wantError(t, "fencing without a device", set(a, api.ModeChange{Mode: "fence"}), api.Conflict, "no fencing device")
	for _, step := range []struct {
		name         string
		ours, theirs *fence.Device
		code         api.Code
		say          string
	}{
		{"fencing when only one side has a device", newFenceDevice(t, "ON"), nil, api.Conflict, "node b has no fencing device"},
		{"a device that is another machine's", newFenceDevice(t, "OFF"), newFenceDevice(t, "ON"), api.Failed, "another machine"},
		{"the peer's device that is another machine's", newFenceDevice(t, "ON"), newFenceDevice(t, "OFF"), api.Failed, "node b"},
	} {
		a, b = restartWithFence(t, a, step.ours), restartWithFence(t, b, step.theirs)
		waitForPeers(t, a, b)
		wantError(t, step.name, set(a, api.ModeChange{Mode: "fence"}), step.code, step.say)
	}
	b = restartWithFence(t, b, newFenceDevice(t, "ON"))
	waitForPeers(t, a, b)
	cluster, err := a.SetMode(ctx, api.ModeChange{Mode: "fence", DelaySeconds: 3})
	if err != nil || cluster.Mode != "fence" || cluster.FenceDelaySeconds != 3 {
		t.Errorf("fence mode: %+v, %v", cluster, err)
	}
	eventually(t, "the other node to have it too", func() bool {
		cluster, err := b.Cluster(ctx)
		return err == nil && cluster.Mode == "fence"
	})
	b.stop()
	eventually(t, "the peer to be missed", func() bool {
		cluster, err := a.Cluster(ctx)
		return err == nil && !cluster.Members[1].Reachable
	})
	wantError(t, "a change while the peer is silent", set(a, api.ModeChange{Mode: "none"}), api.Unsafe, "node b is unreachable")
	wantError(t, "a witness while the peer is silent", errOf(a.AddWitness(ctx, "127.0.0.1:1", "vmctl-x")), api.Usage, "token")
}

// restartWithFence restarts an agent with another fence device.
func restartWithFence(t *testing.T, a *agent, d *fence.Device) *agent {
	t.Helper()
	a.stop()
	config := a.config
	config.Fence = d
	return runAgent(t, config)
}
