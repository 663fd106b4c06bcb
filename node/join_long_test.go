//go:build long

package node_test

import (
	"io"
	"net"
	"slices"
	"strings"
	"testing"

	"vmctl/node/api"
	"vmctl/node/transport"
)

func TestJoinRefused(t *testing.T) {
	t.Parallel()
	a, b, other := startAgent(t, "a"), startAgent(t, "b"), startAgent(t, "x")
	ctx := t.Context()
	wantError(t, "a token without a cluster", errOf(a.NewToken(ctx)), api.Conflict, "cluster init")
	wantError(t, "a status without a cluster", errOf(a.Cluster(ctx)), api.Conflict, "cluster init")
	wantError(t, "a leave without a cluster", errOf(a.Leave(ctx)), api.Conflict, "not in a cluster")
	for _, name := range []string{"", "../x", "Shop", "a b", strings.Repeat("a", 64)} {
		wantError(t, "a cluster named "+name, errOf(a.Init(ctx, name)), api.Usage, "lower-case")
	}
	for name, agent := range map[string]*agent{"shop": a, "bank": other} {
		if _, err := agent.Init(ctx, name); err != nil {
			t.Fatal(err)
		}
	}
	good := a.token(t)
	for _, bad := range []string{"", "vmctl-", "hello", good[:len(good)-5], good + "!", "vmctl-" + strings.Repeat("A", 100000)} {
		wantError(t, "a malformed token", errOf(b.Join(ctx, a.addr, bad)), api.Usage, "token")
	}
	wantError(t, "a token of another cluster", errOf(b.Join(ctx, a.addr, other.token(t))), api.Unsafe, "certificate")
	for bad, wantText := range map[string]string{
		"nonsense": "write nonsense:7440", "127.0.0.1": "write 127.0.0.1:7440", "a:b:c": "ADDR:PORT",
		"127.0.0.1:": "write 127.0.0.1:7440", "127.0.0.1:99999": "ADDR:PORT", "127.0.0.1:x": "ADDR:PORT",
	} {
		wantError(t, "the address "+bad, errOf(b.Join(ctx, bad, good)), api.Usage, wantText)
	}
	wantError(t, "an address where nobody is", errOf(b.Join(ctx, freeAddr(t), good)), api.Unreachable, "cannot be reached")
	wantError(t, "an address that does not answer", errOf(b.Join(ctx, startSilentServer(t), good)), api.Unreachable, "cannot be reached")
	wantError(t, "an address of something else", errOf(b.Join(ctx, startSSHBannerServer(t), good)), api.Unreachable, "cannot be reached")
	wantError(t, "its own address", errOf(b.Join(ctx, b.addr, good)), api.Unreachable, "of this node itself")

	same := startAgent(t, "a")
	wantError(t, "a node of the same name", errOf(same.Join(ctx, a.addr, good)), api.Conflict, "--name")
	joined, err := b.Join(ctx, a.addr, good)
	if err != nil {
		t.Fatalf("joining with the valid token after the refusals: %v", err)
	}
	if them := joined.Members[0]; !them.Reachable || them.SeenAgo == nil || them.Fits == nil {
		t.Errorf("the joined node sees its peer as %+v", them)
	}
	third := startAgent(t, "c")
	wantError(t, "a used token, a third node", errOf(third.Join(ctx, a.addr, good)), api.Conflict, "already has two nodes")
	wantError(t, "a third node", errOf(third.Join(ctx, a.addr, a.token(t))), api.Conflict, "already has two nodes")
	wantError(t, "a third node through the second", errOf(third.Join(ctx, b.addr, b.token(t))), api.Conflict, "already has two nodes")
	for _, n := range []*agent{same, third} {
		wantError(t, "the refused one's cluster", errOf(n.Cluster(ctx)), api.Conflict, "not in a cluster")
	}
}

// TestForeignNodeIsNotPeer checks that a node of another cluster is not accepted as the peer, even
// with the peer's name and address.
func TestForeignNodeIsNotPeer(t *testing.T) {
	t.Parallel()
	a, b := startPair(t)
	b.stop()
	eventually(t, "the peer to be missed", func() bool {
		cluster, err := a.Cluster(t.Context())
		return err == nil && !cluster.Members[1].Reachable
	})
	config := newConfig(t, "b")
	config.Listen = transport.AddrList(b.addr)
	stranger := runAgent(t, config)
	if _, err := stranger.Init(t.Context(), "shop"); err != nil {
		t.Fatal(err)
	}
	eventually(t, "the stranger to be tried", func() bool {
		events := ""
		err := stranger.Events(t.Context(), api.EventFilter{}, func(e api.Event) error { events += e.Message; return nil })
		return err == nil && events != ""
	})
	if cluster, err := a.Cluster(t.Context()); err != nil || cluster.Members[1].Reachable {
		t.Errorf("an unknown node was accepted as the peer: %+v, %v", cluster, err)
	}
}

func startSilentServer(t *testing.T) string {
	listener, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { listener.Close() })
	return listener.Addr().String()
}

// startSSHBannerServer starts a server that speaks another protocol, and returns its address.
func startSSHBannerServer(t *testing.T) string {
	listener, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { listener.Close() })
	go func() {
		for {
			conn, err := listener.Accept()
			if err != nil {
				return
			}
			_, _ = io.WriteString(conn, "SSH-2.0-OpenSSH_9.2\r\n")
			conn.Close()
		}
	}()
	return listener.Addr().String()
}

// TestReplacedHost checks that a replacement host with a lost host's name is accepted. Its
// heartbeats must not be discarded as stale although its boot counter is lower, and it must learn
// the quorum mode when it joins.
func TestReplacedHost(t *testing.T) {
	t.Parallel()
	a, b := startPair(t)
	ctx := t.Context()
	for range 3 {
		b.stop()
		b = runAgent(t, b.config)
	}
	createAndWaitForOwner := func(name string) {
		t.Helper()
		if _, err := b.Create(ctx, []byte("{name: "+name+", memory: 64M, protection: {level: none}}")); err != nil {
			t.Fatal(err)
		}
		eventually(t, "the peer to hear whose "+name+" is", func() bool {
			ha, err := a.HA(ctx) // ask node a how its own lease state machine sees the cluster
			return err == nil && slices.ContainsFunc(ha.Guests, func(g api.HAGuest) bool { return g.VM == name && g.Owner == "b" })
		})
	}
	createAndWaitForOwner("old")
	if _, err := a.SetMode(ctx, api.ModeChange{Mode: "bias", Bias: "a"}); err != nil {
		t.Fatal(err)
	}
	b.stop()
	config := newConfig(t, "b")
	config.Listen = transport.AddrList(b.addr)
	b = runAgent(t, config)
	joined, err := b.Join(ctx, a.addr, a.token(t))
	if err != nil {
		t.Fatal(err)
	}
	if joined.Mode != "bias" || joined.Bias != "a" {
		t.Errorf("the joined node reports tiebreaker mode %q and bias %q", joined.Mode, joined.Bias)
	}
	createAndWaitForOwner("new")
}
