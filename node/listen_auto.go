package node

import (
	"cmp"
	"context"
	"net"
	"strings"
	"sync"
	"sync/atomic"

	"vmctl/node/api"
	"vmctl/node/records"
	"vmctl/node/task"
	"vmctl/node/transport"
)

// chosenListener serves the peer on a node whose configuration has no `listen`. `cluster init` or `cluster join`
// chooses its address, which is stored in the database.
type chosenListener struct {
	addr atomic.Value // a string

	mu     sync.Mutex // held while the node enters a cluster
	stop   func()     // nil while not serving
	closed bool
}

const chosenListenKey = "peer"

func (n *Node) chosenListenSetting() records.Settings[string] {
	return records.Settings[string]{DB: n.db, Kind: "listen"}
}

func (c *chosenListener) address() transport.AddrList {
	addr, _ := c.addr.Load().(string)
	return transport.AddrList(addr)
}

// listenAddrs returns the addresses on which the node listens for its peer.
func (n *Node) listenAddrs() transport.AddrList { return cmp.Or(n.config.Listen, n.chosen.address()) }

// loadChosenListen restores the chosen address of a node that is in a cluster.
func (n *Node) loadChosenListen() error {
	stored, err := n.chosenListenSetting().All()
	if n.config.Listen == "" && n.members.Identity() != nil {
		n.setChosenListen(stored[chosenListenKey])
	}
	return err
}

func (n *Node) setChosenListen(addr string) {
	n.chosen.addr.Store(addr)
	n.members.SetOwnAddr(cmp.Or(n.config.Advertise.First(), addr))
}

// restartChosenListener serves addr, or nothing if addr is empty. The caller must hold n.chosen.mu.
func (n *Node) restartChosenListener(addr string, listeners map[string]net.Listener) {
	if n.chosen.stop != nil {
		n.chosen.stop()
	}
	n.setChosenListen(addr)
	n.chosen.stop = task.Start(context.Background(), func(ctx context.Context) {
		defer closeListeners(listeners)
		n.servePeer(ctx, transport.AddrList(addr).Addrs(), listeners)
	})
}

// runPeerListeners serves the peer until ctx is done.
func (n *Node) runPeerListeners(ctx context.Context, listeners map[string]net.Listener) {
	if n.config.Listen != "" {
		n.servePeer(ctx, n.config.Listen.Addrs(), listeners)
		return
	}
	n.chosen.mu.Lock()
	if n.chosen.stop == nil {
		n.restartChosenListener(n.chosen.address().First(), nil)
	}
	n.chosen.mu.Unlock()
	<-ctx.Done()
	n.chosen.mu.Lock()
	defer n.chosen.mu.Unlock()
	n.chosen.closed = true
	n.chosen.stop()
}

// withPeerListener implements api.Backend.WithPeerListener. By default the node listens on all of its addresses, so
// that the cluster survives a new DHCP lease.
func (n *Node) withPeerListener(listen string, enter func() (api.Cluster, error)) (api.Cluster, error) {
	if _, _, err := net.SplitHostPort(listen); err != nil && listen != "" {
		listen = net.JoinHostPort(strings.Trim(listen, "[]"), transport.NodePort)
	}
	n.chosen.mu.Lock()
	defer n.chosen.mu.Unlock()
	if n.config.Listen != "" && listen != "" && listen != n.config.Listen.First() {
		return api.Cluster{}, api.Errorf(api.Conflict, "listen on %s: the agent's configuration sets `listen` to %s", listen, n.config.Listen).WithHint("Leave out --listen, or change the configuration.")
	}
	if n.config.Listen != "" || n.members.Identity() != nil || n.chosen.closed {
		return enter()
	}
	listen = cmp.Or(listen, ":"+transport.NodePort)
	if err := transport.CheckAddr(listen, transport.NodePort); err != nil {
		return api.Cluster{}, api.Errorf(api.Usage, "--listen: %v", err)
	}
	n.restartChosenListener("", nil) // the node may still listen for a cluster that it has left
	listener, err := transport.Listen(listen)
	if err != nil {
		return api.Cluster{}, listenError(err)
	}
	n.restartChosenListener(listen, map[string]net.Listener{listen: listener})
	defer func() {
		if n.members.Identity() == nil {
			n.restartChosenListener("", nil)
		}
	}()
	if err := n.chosenListenSetting().Set(chosenListenKey, &listen); err != nil {
		return api.Cluster{}, err
	}
	return enter()
}
