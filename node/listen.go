package node

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"net"
	"os"
	"syscall"
	"time"

	"vmctl/node/api"
	"vmctl/node/cluster"
	"vmctl/node/lease"
	"vmctl/node/task"
	"vmctl/node/transport"
	"vmctl/snapshot/wire"
)

// listenAPI opens the unix socket. The database's lock has made sure that no
// other agent has this state directory; another one may have this socket.
func (n *Node) listenAPI() (net.Listener, error) {
	path := n.config.Socket()
	if conn, err := net.DialTimeout("unix", path, time.Second); err == nil {
		conn.Close()
		return nil, api.Errorf(api.Conflict, "start the agent: another agent already runs at %s", path).
			WithHint("Give this agent its own --runtime-dir.")
	}
	if err := os.Remove(path); err != nil && !errors.Is(err, os.ErrNotExist) {
		return nil, fmt.Errorf("remove the old socket: %w", err)
	}
	listener, err := net.Listen("unix", path)
	if err != nil {
		return nil, fmt.Errorf("open the agent's socket: %w", err)
	}
	if err := os.Chmod(path, 0o600); err != nil {
		listener.Close()
		return nil, fmt.Errorf("open the agent's socket: %w", err)
	}
	return listener, nil
}

// listenPeer listens for the peer; nil: not yet, or never. An address that cannot be
// had is refused where somebody tries this agent out. One that has guests or a cluster
// runs without: they must not stop because a cable was out when their host started.
func (n *Node) listenPeer() (net.Listener, error) {
	if n.config.Listen == "" {
		return nil, nil
	}
	listener, err := net.Listen("tcp", n.config.Listen)
	if err == nil {
		return listener, nil
	}
	if n.members.Identity() != nil || len(n.guests.List()) > 0 {
		return nil, nil
	}
	return nil, listenError(err)
}

// listenEvery is how often it is tried to listen for the peer.
const listenEvery = time.Second

// servePeer answers the peer until ctx ends, as soon as its address can be had.
func (n *Node) servePeer(ctx context.Context, listener net.Listener) {
	server := n.peerServer()
	for ctx.Err() == nil {
		var err error
		if listener == nil {
			listener, err = net.Listen("tcp", n.config.Listen)
		}
		if err == nil {
			lonely := onlyHere(n.config.Listen, listener.Addr())
			n.alarms.Set(alarmListener, "", lonely != "", lonely)
			err = server.Serve(ctx, listener)
			listener = nil
		}
		if err != nil && ctx.Err() == nil {
			n.alarms.Set(alarmListener, "", true, "the peer cannot reach this node: "+err.Error()+wayOut(err))
		}
		task.Pause(ctx, listenEvery)
	}
}

// wayOut is what helps if an address that cannot be had does not come by itself.
func wayOut(err error) string {
	switch {
	case errors.Is(err, syscall.EADDRNOTAVAIL):
		return "; if this host has another address, give `listen` that one, and run `systemctl restart vmctl`"
	case errors.Is(err, syscall.EADDRINUSE):
		return "; another program has this port, and `ss -ltnp` names it"
	}
	return ""
}

// onlyHere says so if a name that was given to listen at leads nowhere but to this host:
// Debian has a host's own name for such an address. Who gives the address itself means it.
func onlyHere(listen string, at net.Addr) string {
	name, _, _ := net.SplitHostPort(listen)
	addr, ok := at.(*net.TCPAddr)
	if !ok || !addr.IP.IsLoopback() || net.ParseIP(name) != nil {
		return ""
	}
	return fmt.Sprintf("the peer cannot reach this node: %s is %s on this host, which only the host itself reaches; give `listen` the address in the network", name, addr.IP)
}

// alarmListener stands while the peer cannot reach this node.
const alarmListener = "peer-listener"

// listenError says what is wrong with --listen.
func listenError(err error) error {
	if errors.Is(err, syscall.EADDRINUSE) {
		return api.Errorf(api.Conflict, "listen for the peer: %v", err).WithHint("Another program uses this address. Give this agent another --listen.")
	}
	return api.Errorf(api.Usage, "listen for the peer: %v", err).WithHint("Check that --listen is an address of this host.")
}

func (n *Node) peerServer() *transport.Server {
	handlers := map[string]transport.Handler{
		transport.PurposeJoin: n.cluster.ServeJoin, lease.Purpose: n.links.Serve, cluster.PurposeRecords: n.exchange.Serve, purposeAPI: n.serveAPI,
		purposeSnapshots: bothSnapshots{n}.serve, cluster.Purpose: n.networks.Serve,
	}
	maps.Copy(handlers, n.guests.Handlers())
	return &transport.Server{
		Self: n.config.Name, Gate: transport.NodeGate{Identity: n.members.Identity, Member: n.members.Member},
		Log: n.log, Handlers: handlers, Options: wire.Options{},
	}
}
