package node_test

import (
	"os/exec"
	"slices"
	"testing"

	"vmctl/node"
	"vmctl/node/api"
)

// copyOf returns the settings of a further host with a copy of the agent's state directory.
func (a *agent) copyOf(t *testing.T) node.Config {
	t.Helper()
	config := newConfig(t, a.config.Name)
	if out, err := exec.Command("cp", "-a", a.config.StateDir, config.StateDir).CombinedOutput(); err != nil {
		t.Fatalf("%v: %s", err, out)
	}
	return config
}

func (a *agent) awaitRefusalAlarm(t *testing.T) {
	t.Helper()
	eventually(t, "the alarm host-refused", func() bool { return slices.Contains(a.alarmKinds(t), "host-refused") })
}

func (a *agent) awaitPeerAt(t *testing.T, addr string) {
	t.Helper()
	eventually(t, "the peer at "+addr, func() bool {
		cluster, err := a.Cluster(t.Context())
		return err == nil && slices.ContainsFunc(cluster.Members, func(m api.Member) bool { return m.Addr == addr && m.Reachable })
	})
}

// TestOlderCopyIsRefused starts a copy after its original has run again, and then has it join as a new host, which shuts out the original.
func TestOlderCopyIsRefused(t *testing.T) {
	t.Parallel()
	a, b := startPair(t)
	b.stop()
	older := b.copyOf(t)
	b.config.Listen = newConfig(t, "b").Listen
	b = runAgent(t, b.config)
	a.awaitPeerAt(t, b.addr)
	restored := runAgent(t, older)
	restored.awaitRefusalAlarm(t)
	a.awaitRefusalAlarm(t)
	a.awaitPeerAt(t, b.addr)
	wantError(t, "a join while b answers", errOf(restored.Join(t.Context(), a.addr, a.token(t))), api.Conflict, "it answers")

	b.stop()
	if _, err := restored.Join(t.Context(), a.addr, a.token(t)); err != nil {
		t.Fatal(err)
	}
	runAgent(t, b.config).awaitRefusalAlarm(t)
	a.awaitPeerAt(t, restored.addr)
}
