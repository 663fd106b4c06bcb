package node_test

import (
	"path/filepath"
	"strings"
	"testing"

	"vmctl/node/api"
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
	if err := b.Leave(ctx); err != nil {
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
