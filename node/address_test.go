package node_test

import (
	"net"
	"slices"
	"testing"

	"vmctl/node/api"
	"vmctl/node/transport"
)

// TestPeerAddressChange checks that a node finds its peer at a new address without user action.
func TestPeerAddressChange(t *testing.T) {
	t.Parallel()
	a, b := startPair(t)
	b.stop()
	b.config.Listen = transport.AddrList(freeAddr(t))
	b = runAgent(t, b.config)
	eventually(t, "the peer to be found at its new address", func() bool {
		cluster, err := a.Cluster(t.Context())
		return err == nil && cluster.Members[1].Addr == b.addr && cluster.Members[1].Reachable
	})
	a.stop() // after its restart, node a must find node b from the stored address
	a = runAgent(t, a.config)
	eventually(t, "the peer to be heard after a restart", func() bool {
		cluster, err := a.Cluster(t.Context())
		return err == nil && cluster.Members[1].Reachable
	})
}

// TestBothAddressesChange checks that two nodes whose addresses change together reconnect once one
// is given the other's address.
func TestBothAddressesChange(t *testing.T) {
	t.Parallel()
	a, b := startPair(t)
	a.stop()
	b.stop()
	a.config.Listen, b.config.Listen = transport.AddrList(freeAddr(t)), transport.AddrList(freeAddr(t))
	a, b = runAgent(t, a.config), runAgent(t, b.config)
	wantError(t, "a join where nobody is", errOf(b.Join(t.Context(), freeAddr(t), a.token(t))), api.Conflict, "its partner a does not answer there")
	if _, err := b.Join(t.Context(), a.addr, a.token(t)); err != nil {
		t.Fatal(err)
	}
	for _, n := range []*agent{a, b} {
		eventually(t, "the nodes to find each other", func() bool {
			cluster, err := n.Cluster(t.Context())
			return err == nil && cluster.Members[0].Addr == a.addr && cluster.Members[1].Addr == b.addr &&
				cluster.Members[0].Reachable && cluster.Members[1].Reachable
		})
	}
}

// TestAgentStartsWithoutPeerListener checks that a cluster member that cannot bind its address
// still starts, raises an alarm, and listens as soon as it can.
func TestAgentStartsWithoutPeerListener(t *testing.T) {
	t.Parallel()
	a, b := startPair(t)
	b.stop()
	taken, err := net.Listen("tcp", b.addr)
	if err != nil {
		t.Fatal(err)
	}
	b = runAgent(t, b.config)
	listens := func() bool { return !slices.Contains(b.alarmKinds(t), "peer-listener") }
	eventually(t, "an alarm", func() bool { return !listens() })
	if err := taken.Close(); err != nil {
		t.Fatal(err)
	}
	eventually(t, "the alarm to end", listens)
	eventually(t, "the nodes to hear each other", func() bool {
		cluster, err := a.Cluster(t.Context())
		return err == nil && cluster.Members[1].Reachable
	})
}

// TestListenNameResolvesToLoopback checks that an alarm is raised if the listen name resolves to a
// loopback address, as a host's own name does on Debian.
func TestListenNameResolvesToLoopback(t *testing.T) {
	t.Parallel()
	config := newConfig(t, "a")
	_, port, err := net.SplitHostPort(config.Listen.First())
	if err != nil {
		t.Fatal(err)
	}
	config.Listen = transport.AddrList(net.JoinHostPort("localhost", port))
	a := runAgent(t, config)
	eventually(t, "an alarm", func() bool { return slices.Contains(a.alarmKinds(t), "peer-listener") })
	a.stop()
	config.Listen = transport.AddrList(net.JoinHostPort("127.0.0.1", port))
	a = runAgent(t, config)
	eventually(t, "the alarm to end", func() bool { return !slices.Contains(a.alarmKinds(t), "peer-listener") })
}

// TestRenamedHost checks that a node keeps its original name regardless of the host name.
func TestRenamedHost(t *testing.T) {
	t.Parallel()
	a := startAgent(t, "a")
	a.stop()
	config := a.config
	config.Name = ""
	a = runAgent(t, config)
	if status, err := a.Status(t.Context()); err != nil || status.Node.Name != "a" {
		t.Errorf("the node name is %q, want a: %v", status.Node.Name, err)
	}
}

// TestClonedHostsWithSameName checks that a host cloned from its peer's image can take a new node
// name before it joins, but not afterwards.
func TestClonedHostsWithSameName(t *testing.T) {
	t.Parallel()
	a, b := startAgent(t, "debian"), startAgent(t, "debian")
	if _, err := a.Init(t.Context(), "shop"); err != nil {
		t.Fatal(err)
	}
	wantError(t, "a second debian", errOf(b.Join(t.Context(), a.addr, a.token(t))), api.Conflict, "`name` in /etc/vmctl/vmctl.yaml")
	b.stop()
	b.config.Name = "b"
	b = runAgent(t, b.config)
	if _, err := b.Join(t.Context(), a.addr, a.token(t)); err != nil {
		t.Fatal(err)
	}
	b.stop()
	b.config.Name = "c"
	if err := startError(t, b.config); err.Code != api.Conflict {
		t.Errorf("renaming a member: got %v, want a conflict", err)
	}
	b.config.Name = "b"
	runAgent(t, b.config)
}
