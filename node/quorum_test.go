package node_test

import (
	"os"
	"path/filepath"
	"testing"

	"vmctl/node/api"
	"vmctl/node/fence"
)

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
