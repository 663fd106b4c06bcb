package node

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"net"
	"os"
	"slices"
	"strings"
	"sync"
	"syscall"
	"time"

	"vmctl/ha/wire"
	"vmctl/node/api"
	"vmctl/node/cluster"
	"vmctl/node/hostnet"
	"vmctl/node/lease"
	"vmctl/node/task"
	"vmctl/node/transport"
)

// listenAPI listens on the API's Unix socket. The database lock guarantees that no other agent uses
// this state directory, but another agent may still use the same socket path.
func (n *Node) listenAPI() (net.Listener, error) {
	path := n.config.APISocketPath()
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

// listenPeer opens the listeners for peer connections, by address. servePeer retries the addresses
// that could not be bound.
//
// A bind failure is an error only on a node that has neither guests nor a cluster. Any other node
// starts without that listener, because its guests must not stop just because the network was down
// at boot.
func (n *Node) listenPeer() (map[string]net.Listener, error) {
	listeners := map[string]net.Listener{}
	for _, addr := range n.config.Listen.Addrs() {
		listener, err := transport.Listen(addr)
		if err == nil {
			listeners[addr] = listener
		} else if n.members.Identity() == nil && len(n.guests.List()) == 0 {
			return listeners, listenError(err)
		}
	}
	return listeners, nil
}

func closeListeners(listeners map[string]net.Listener) {
	for _, listener := range listeners {
		listener.Close()
	}
}

// listenRetryInterval is the delay between attempts to bind the peer address.
const listenRetryInterval = time.Second

// servePeer serves peer connections on every address until ctx is done. It retries an address whose
// listener is missing or fails.
func (n *Node) servePeer(ctx context.Context, addrs []string, listeners map[string]net.Listener) {
	server := n.peerServer()
	var mu sync.Mutex
	problems := make([]string, len(addrs))
	report := func(i int, problem string) {
		mu.Lock()
		defer mu.Unlock()
		problems[i] = problem
		found := slices.DeleteFunc(slices.Clone(problems), func(p string) bool { return p == "" })
		text := "the peer cannot reach this node: "
		if len(found) < len(addrs) {
			text = "the peer cannot reach this node on every path: "
		}
		n.alarms.RaiseOrClear(alarmListener, "", len(found) > 0, text+strings.Join(found, "; "))
	}
	var serving sync.WaitGroup
	defer serving.Wait()
	for i, addr := range addrs {
		serving.Go(func() {
			for listener := listeners[addr]; ctx.Err() == nil; listener = nil {
				var err error
				if listener == nil {
					listener, err = transport.Listen(addr)
				}
				if err == nil {
					report(i, loopbackWarning(addr, listener.Addr()))
					err = server.Serve(ctx, listener)
				}
				if err != nil && ctx.Err() == nil {
					report(i, err.Error()+listenAdvice(err))
				}
				task.Sleep(ctx, listenRetryInterval)
			}
		})
	}
}

// listenAdvice returns advice to append to a bind error, or "" if there is none.
func listenAdvice(err error) string {
	switch {
	case errors.Is(err, syscall.EADDRNOTAVAIL):
		return "; if this host's address has changed, set `listen` to the new one and run `systemctl restart vmctl`"
	case errors.Is(err, syscall.EADDRINUSE):
		return "; another program uses this port, see `ss -ltnp`"
	}
	return ""
}

// loopbackWarning describes the problem if the host name in listen resolved to a loopback address,
// as a host's own name does on Debian. It returns "" for a literal loopback address, which is taken
// as intentional.
func loopbackWarning(listen string, boundAddr net.Addr) string {
	name, _, _ := net.SplitHostPort(listen)
	addr, ok := boundAddr.(*net.TCPAddr)
	if !ok || !addr.IP.IsLoopback() || net.ParseIP(name) != nil {
		return ""
	}
	return fmt.Sprintf("%s resolves to the loopback address %s on this host; set `listen` to the host's network address", name, addr.IP)
}

// alarmListener is active while the peer cannot reach this node.
const alarmListener = "peer-listener"

// listenError converts a bind error into an API error with a hint about --listen.
func listenError(err error) error {
	if errors.Is(err, syscall.EADDRINUSE) {
		return api.Errorf(api.Conflict, "listen for the peer: %v", err).WithHint("Another program uses this address. Give this agent another --listen.")
	}
	return api.Errorf(api.Usage, "listen for the peer: %v", err).WithHint("Check that --listen is an address of this host.")
}

func (n *Node) peerServer() *transport.Server {
	handlers := map[string]transport.ConnHandler{
		transport.PurposeJoin: n.cluster.ServeJoin, lease.ConnectionPurpose: n.links.Serve, cluster.ConnPurposeRecordSync: n.exchange.ServeSync, purposeAPI: n.serveAPI,
		purposeSnapshots: snapshotSharing{n}.serve, hostnet.ConnPurposePrivateNetwork: n.networks.ReceivePeerFrames,
	}
	handlers[cluster.ConnPurposePresence] = n.presence.Serve
	maps.Copy(handlers, n.votes.Handlers())
	maps.Copy(handlers, n.guests.ReplicationHandlers())
	return &transport.Server{
		Self: n.config.Name, Authorizer: transport.NodeAuthorizer{Identity: n.members.Identity, CheckMember: n.members.CheckIsMember},
		Log: n.log, Handlers: handlers, Options: wire.Options{},
	}
}
