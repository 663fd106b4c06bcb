package cluster

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"net"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"syscall"
	"time"

	"vmctl/node/events"
	"vmctl/node/model"
	"vmctl/node/records"
	"vmctl/node/task"
	"vmctl/node/transport"
	"vmctl/vm/wait"
)

// Listener accepts the connections of the other nodes. If the configuration has no `listen`, `cluster init` or
// `cluster join` chooses the address, which is stored in the database.
type Listener struct {
	members   *Members
	alarms    *events.Alarms
	listen    transport.AddrList
	advertise transport.AddrList
	stored    records.Settings[string]
	handlers  map[string]transport.ConnHandler
	log       *slog.Logger

	chosen atomic.Value // a string

	mu     task.Mutex // held while the node enters a cluster
	stop   func()     // ends the serving of the chosen address; nil before it has begun
	closed bool
}

const chosenListenKey = "peer"

// NewListener returns a listener for the configured addresses, or for the stored one. handlers serve the connections
// by their purpose, and may be added to until Run or Enter is called.
func NewListener(
	members *Members, listen, advertise transport.AddrList, handlers map[string]transport.ConnHandler, alarms *events.Alarms, log *slog.Logger,
) (*Listener, error) {
	l := &Listener{
		members: members, alarms: alarms, listen: listen, advertise: advertise, handlers: handlers, log: log,
		stored: records.NewLocalSettings[string](members.db, "listen"),
	}
	stored, err := l.stored.All()
	if listen == "" && members.hasCallers() {
		l.setChosen(stored[chosenListenKey])
	}
	return l, err
}

// Addrs returns the addresses on which the node listens.
func (l *Listener) Addrs() transport.AddrList {
	chosen, _ := l.chosen.Load().(string)
	return cmp.Or(l.listen, transport.AddrList(chosen))
}

// Advertise adds the node's addresses to its info.
func (l *Listener) Advertise(info *NodeInfo) {
	info.Addr, info.Paths = cmp.Or(l.advertise, l.Addrs()).First(), l.members.ownPaths()
}

// Sockets are the configured addresses that could be bound.
type Sockets map[string]net.Listener

// Close closes the sockets.
func (s Sockets) Close() {
	for _, socket := range s {
		socket.Close()
	}
}

// Bind binds the configured addresses. Run retries those that fail.
//
// A failure is an error only on a node that has neither guests nor a cluster. Any other node starts without that
// address, because its guests must not stop just because the network was down at boot.
func (l *Listener) Bind(hasGuests bool) (Sockets, error) {
	sockets := Sockets{}
	for _, addr := range l.listen.Addrs() {
		socket, err := l.members.network.Listen(addr)
		if err == nil {
			sockets[addr] = socket
		} else if l.members.Identity() == nil && !hasGuests {
			sockets.Close()
			return nil, listenError(err)
		}
	}
	return sockets, nil
}

// Run serves the other nodes until ctx is done.
func (l *Listener) Run(ctx context.Context, sockets Sockets) {
	if l.listen != "" {
		l.serve(ctx, l.listen.Addrs(), sockets)
		return
	}
	l.mu.Lock()
	if l.stop == nil {
		l.serveChosen(l.Addrs().First(), nil)
	}
	l.mu.Unlock()
	<-ctx.Done()
	l.mu.Lock()
	defer l.mu.Unlock()
	l.closed = true
	l.stop()
}

// Enter runs enter, which creates or joins a cluster, once the node listens. listen is the address that the user has
// asked for, or "". By default the node listens on all of its addresses, so that the cluster survives a new DHCP lease.
func (l *Listener) Enter(listen string, enter func() error) error {
	if _, _, err := net.SplitHostPort(listen); err != nil && listen != "" {
		listen = net.JoinHostPort(strings.Trim(listen, "[]"), transport.NodePort)
	}
	l.mu.Lock()
	defer l.mu.Unlock()
	if l.listen != "" && listen != "" && listen != l.listen.First() {
		return model.Errorf(model.Conflict, "listen on %s: the agent's configuration sets `listen` to %s", listen, l.listen).
			WithHint("Leave out --listen, or change the configuration.")
	}
	if l.listen != "" || l.members.Identity() != nil || l.closed {
		return enter()
	}
	listen = cmp.Or(listen, ":"+transport.NodePort)
	if err := transport.CheckAddr(listen, transport.NodePort); err != nil {
		return model.Errorf(model.Usage, "--listen: %v", err)
	}

	former := ""
	if l.members.hasCallers() {
		former = l.Addrs().First()
	}
	err := l.enterOn(listen, enter)
	if l.members.Identity() != nil {
		return err
	}

	l.serveChosen(former, nil)
	if former != "" {
		err = errors.Join(err, l.stored.Set(chosenListenKey, &former))
	}
	return err
}

// enterOn runs enter while the node listens on addr. The caller must hold l.mu.
func (l *Listener) enterOn(addr string, enter func() error) error {
	l.serveChosen("", nil) // the node may still listen for a cluster that it has left
	socket, err := l.members.network.Listen(addr)
	if err != nil {
		return listenError(err)
	}

	l.serveChosen(addr, Sockets{addr: socket})
	err = l.stored.Set(chosenListenKey, &addr)
	if err != nil {
		return err
	}
	return enter()
}

func (l *Listener) setChosen(addr string) {
	l.chosen.Store(addr)
	l.members.setOwnAddr(cmp.Or(l.advertise.First(), addr))
}

// serveChosen serves addr instead of the address chosen before, or nothing if addr is empty. The caller must hold l.mu.
func (l *Listener) serveChosen(addr string, sockets Sockets) {
	if l.stop != nil {
		l.stop()
	}
	l.setChosen(addr)
	l.stop = task.Start(context.Background(), func(ctx context.Context) {
		defer sockets.Close()
		l.serve(ctx, transport.AddrList(addr).Addrs(), sockets)
	})
}

// listenRetryInterval is the delay between attempts to bind an address.
const listenRetryInterval = time.Second

// serve serves the other nodes on every address until ctx is done. It retries an address whose
// listener is missing or fails.
func (l *Listener) serve(ctx context.Context, addrs []string, sockets Sockets) {
	server := &transport.Server{Self: l.members.self, Authorizer: l.members.authorizer(), Gate: l.members.gate, Handlers: l.handlers, Log: l.log}
	server.Links = &l.members.linkShares
	server.Network = l.members.network
	var mu sync.Mutex
	problems := make([]string, len(addrs))
	report := func(i int, problem string) {
		mu.Lock()
		defer mu.Unlock()
		problems[i] = problem
		found := slices.DeleteFunc(slices.Clone(problems), func(p string) bool { return p == "" })
		text := "other nodes cannot reach this node: "
		if len(found) < len(addrs) {
			text = "other nodes cannot reach this node on every path: "
		}
		l.alarms.RaiseOrClear(alarmListener, "", len(found) > 0, text+strings.Join(found, "; "))
	}
	var serving sync.WaitGroup
	defer serving.Wait()
	for i, addr := range addrs {
		serving.Go(func() {
			for listener := sockets[addr]; ctx.Err() == nil; listener = nil {
				var err error
				if listener == nil {
					listener, err = l.members.network.Listen(addr)
				}
				if err == nil {
					report(i, loopbackWarning(addr, listener.Addr()))
					err = server.Serve(ctx, listener)
				}
				if err != nil && ctx.Err() == nil {
					report(i, err.Error()+listenAdvice(err))
				}
				wait.Sleep(ctx, listenRetryInterval)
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

// alarmListener is active while other nodes cannot reach this node.
const alarmListener = "peer-listener"

// listenError converts a bind error into an API error with a hint about --listen.
func listenError(err error) error {
	if errors.Is(err, syscall.EADDRINUSE) {
		return model.Errorf(model.Conflict, "listen for other nodes: %v", err).
			WithHint("Another program uses this address. Give this agent another --listen.")
	}
	return model.Errorf(model.Usage, "listen for other nodes: %v", err).
		WithHint("Check that --listen is an address of this host.")
}
