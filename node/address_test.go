package node_test

import (
	"net"
	"slices"
	"testing"

	"vmctl/node/api"
)

// TestAddressMayChange: a host that gets another address is found there, without a
// word of its user's to the peer.
func TestAddressMayChange(t *testing.T) {
	t.Parallel()
	a, b := pair(t)
	b.stop()
	b.config.Listen = freeAddr(t)
	b = nodeRun(t, b.config)
	eventually(t, "the peer to be found at its new address", func() bool {
		cluster, err := a.Cluster(t.Context())
		return err == nil && cluster.Members[1].Addr == b.addr && cluster.Members[1].Reachable
	})
	a.stop() // it finds b by what it has stored
	a = nodeRun(t, a.config)
	eventually(t, "the peer to be heard after a restart", func() bool {
		cluster, err := a.Cluster(t.Context())
		return err == nil && cluster.Members[1].Reachable
	})
}

// TestBothAddressesChange: two hosts that move to another network at once find each other
// when one of them is told where the other is.
func TestBothAddressesChange(t *testing.T) {
	t.Parallel()
	a, b := pair(t)
	a.stop()
	b.stop()
	a.config.Listen, b.config.Listen = freeAddr(t), freeAddr(t)
	a, b = nodeRun(t, a.config), nodeRun(t, b.config)
	want(t, "a join where nobody is", of(b.Join(t.Context(), freeAddr(t), a.token(t))), api.Conflict, "its peer a does not answer there")
	if _, err := b.Join(t.Context(), a.addr, a.token(t)); err != nil {
		t.Fatal(err)
	}
	for _, n := range []*agent{a, b} {
		eventually(t, "the nodes to find each other", func() bool {
			cluster, err := n.Cluster(t.Context())
			return err == nil && cluster.Members[0].Addr == a.addr && cluster.Members[1].Addr == b.addr && cluster.Members[0].Reachable && cluster.Members[1].Reachable
		})
	}
}

// TestGuestsDoNotNeedTheListener: an agent of a cluster whose address cannot be had
// runs, says so, and listens when it can.
func TestGuestsDoNotNeedTheListener(t *testing.T) {
	t.Parallel()
	a, b := pair(t)
	b.stop()
	taken, err := net.Listen("tcp", b.addr)
	if err != nil {
		t.Fatal(err)
	}
	b = nodeRun(t, b.config)
	listens := func() bool { return !slices.Contains(b.alarms(t), "peer-listener") }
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

// TestNameOfLoopback: the name that is given to listen at leads to this host only, as a
// host's own does on Debian.
func TestNameOfLoopback(t *testing.T) {
	t.Parallel()
	config := dirs(t, "a")
	_, port, err := net.SplitHostPort(config.Listen)
	if err != nil {
		t.Fatal(err)
	}
	config.Listen = net.JoinHostPort("localhost", port)
	a := nodeRun(t, config)
	eventually(t, "an alarm", func() bool { return slices.Contains(a.alarms(t), "peer-listener") })
	a.stop()
	config.Listen = net.JoinHostPort("127.0.0.1", port)
	a = nodeRun(t, config)
	eventually(t, "the alarm to end", func() bool { return !slices.Contains(a.alarms(t), "peer-listener") })
}

// TestRenamedHost: the name of a node is what it was made with, whatever its host is
// called.
func TestRenamedHost(t *testing.T) {
	t.Parallel()
	a := startAgent(t, "a")
	a.stop()
	config := a.config
	config.Name = ""
	a = nodeRun(t, config)
	if status, err := a.Status(t.Context()); err != nil || status.Node.Name != "a" {
		t.Errorf("it is %q, %v", status.Node.Name, err)
	}
}

// TestHostsOfOneImage: two hosts that were installed from one image have one name at first.
// One of them takes another, and keeps it from then on.
func TestHostsOfOneImage(t *testing.T) {
	t.Parallel()
	a, b := startAgent(t, "debian"), startAgent(t, "debian")
	if _, err := a.Init(t.Context(), "shop"); err != nil {
		t.Fatal(err)
	}
	want(t, "a second debian", of(b.Join(t.Context(), a.addr, a.token(t))), api.Conflict, "`name` in /etc/vmctl/vmctl.yaml")
	b.stop()
	b.config.Name = "b"
	b = nodeRun(t, b.config)
	if _, err := b.Join(t.Context(), a.addr, a.token(t)); err != nil {
		t.Fatal(err)
	}
	b.stop()
	b.config.Name = "c"
	if err := refusedStart(t, b.config); err.Code != api.Conflict {
		t.Errorf("a member takes another name: %v", err)
	}
	b.config.Name = "b"
	nodeRun(t, b.config)
}
