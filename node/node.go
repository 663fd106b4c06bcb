package node

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"net"
	"net/http"
	"os"
	"path/filepath"
	"sync"
	"time"

	"vmctl/ha"
	"vmctl/node/api"
	"vmctl/node/audit"
	"vmctl/node/cluster"
	"vmctl/node/events"
	"vmctl/node/lease"
	"vmctl/node/monitor"
	"vmctl/node/records"
	"vmctl/node/service"
	"vmctl/node/service/backup"
	"vmctl/node/service/components"
	"vmctl/node/service/devices"
	"vmctl/node/service/dr"
	"vmctl/node/service/hardware"
	"vmctl/node/service/membership"
	"vmctl/node/service/migration"
	"vmctl/node/service/site"
	"vmctl/node/service/snapshots"
	"vmctl/node/service/status"
	"vmctl/node/service/storage"
	"vmctl/node/task"
	"vmctl/node/transport"
	"vmctl/node/vote"
	"vmctl/store"
)

// Node is a running agent.
type Node struct {
	config Config
	env    Environment
	log    *slog.Logger
	db     *store.DB
	base   service.Base

	// The components that startup, shutdown or a component built earlier needs. See wiring.go.
	settings    *site.Settings
	notifier    *events.Notifier
	core        *lease.Driver
	listener    *cluster.Listener
	trail       *audit.Trail
	prober      *monitor.Prober
	hardware    *hardware.Service
	devices     *devices.Service
	diverged    *storage.Diverged
	leaseAlarms *membership.LeaseAlarms
	adopter     *membership.Adopter
	membership  *membership.Service
	tiebreaker  *membership.Tiebreaker
	drainer     *migration.Drainer
	restorer    *snapshots.Restorer
	status      *status.Service
	spares      *backup.Spares
	sites       *dr.Service

	components  components.Services
	backend     api.Backend
	handlers    map[string]transport.ConnHandler // for connections from other nodes, by purpose
	advertisers []advertiser
	background  []func(context.Context) // each runs in a goroutine of its own until the agent stops
	tasks       sync.WaitGroup
	adopted     chan struct{} // closed when the agent has reattached to the QEMU processes of the previous agent, or has timed out
}

// Run runs the agent until ctx is done or the node is shut down. It calls onReady once the API is
// being served. Guests keep running after Run returns, unless the node or its host is shutting
// down.
func Run(ctx context.Context, config Config, onReady func(*Node)) (err error) {
	if !config.awaitStateDir(ctx, "") {
		return nil
	}
	if config.Name == "" { // prefer the stored name, so that renaming the host does not rename the node
		config.Name = cluster.ReadNodeName(filepath.Join(config.StateDir, "vmctl.db"))
	}
	if err := config.check(); err != nil {
		return err
	}
	if err := checkRAMDir(config.RAMDir, config.Log); err != nil {
		return err
	}
	if err := config.checkDirs(); err != nil {
		return err
	}
	if err := makeDir("state-dir", config.StateDir); err != nil {
		return err
	}
	db, err := store.Open(filepath.Join(config.StateDir, "vmctl.db"), store.Options{Schema: records.Schema, Features: records.Features, Log: config.Log})
	if errors.Is(err, store.ErrLocked) {
		return api.Errorf(api.Conflict, "start the agent: %v", err)
	}
	if err != nil {
		return fmt.Errorf("start the agent: %w", err)
	}
	defer func() { err = errors.Join(err, db.Close()) }()
	if err := checkMovedState(db, config.StateDir); err != nil {
		return err
	}
	// Create these directories only after the state directory is locked, so that a rejected agent
	// leaves nothing behind.
	if err := errors.Join(makeDir("runtime-dir", config.RuntimeDir), makeDir("ram-dir", config.RAMDir)); err != nil {
		return err
	}
	if config.defaultRAMDir {
		defer mountRAMDir(config.RAMDir, config.Log)()
	}
	n := &Node{
		config: config, env: config.environment(), log: config.Log, db: db,
		adopted: make(chan struct{}), handlers: map[string]transport.ConnHandler{},
	}
	if err := n.wire(ctx); err != nil {
		return err
	}
	if err := n.base.Peers.StartGate(filepath.Join(config.StateDir, databaseName), n.base.Boot.ID()); err != nil {
		return err
	}
	return n.serve(ctx, onReady)
}

// serve runs all components until ctx is done, then stops them in reverse order. If the host is
// shutting down, serve drains the node first.
func (n *Node) serve(ctx context.Context, ready func(*Node)) (err error) {
	socket, err := n.config.listenAPI()
	if err != nil {
		return err
	}
	defer socket.Close()
	peerSockets, err := n.listener.Bind(len(n.base.Guests.List()) > 0)
	if err != nil {
		return err
	}
	defer peerSockets.Close()

	// The notifier and the event log must outlive everything that records events.
	callerCtx, ctx := ctx, context.WithoutCancel(ctx)
	defer n.base.Journal.FlushWithNotificationCursors()
	defer task.Start(ctx, n.notifier.Run)()
	defer n.flushNotifications()
	defer task.Start(ctx, n.base.Journal.Run)()
	ctx, cancel := context.WithCancel(ctx)
	defer n.tasks.Wait()
	defer n.adopter.Wait()
	defer cancel()
	n.runTasks(ctx, peerSockets)
	n.adopter.CatchUp(callerCtx)
	server := &http.Server{
		Handler: n.trail.AuditSocketCalls(n.backend.Handler()), ConnContext: audit.WithSocketCredentials,
		ReadHeaderTimeout: 10 * time.Second, BaseContext: func(net.Listener) context.Context { return ctx },
	}
	served, limited := make(chan error, 1), api.LimitSocket(server, socket)
	go func() { served <- server.Serve(limited) }()
	started := fmt.Sprintf("agent %s started, QEMU %s, %s", n.config.Version, n.hardware.QEMUVersion, n.hardware.Accel())
	n.base.Journal.Record(events.Info, "agent-started", "", started)
	n.base.Alarms.RaiseOrClear(alarmConfiguration, "", n.config.Mistake != "", n.config.Mistake)
	if warning := n.config.RetentionWarning(); warning != "" {
		n.config.Log.Warn(warning)
	}
	n.recordDirs()
	n.base.Guests.WaitForQEMUAdoption(callerCtx, adoptTimeout)
	close(n.adopted)
	ready(n)
	stopMessage := "the agent stops; guests keep running"
	select {
	case <-callerCtx.Done():
		if n.drainIfHostStopping() {
			stopMessage = "the agent stops, because the host shuts down"
		}
	case <-n.drainer.ShutdownDone():
		stopMessage = "the agent stops, because this node was shut down"
		n.stopService()
		finishRequests(server)
	case err = <-n.core.FatalErrors():
	case err = <-served:
		served <- nil
	}
	cancel()
	n.backend.Jobs.CancelAll()
	_ = server.Close()
	<-served
	n.base.Journal.Record(events.Info, "agent-stopping", "", stopMessage)
	return err
}

// runTasks starts the background goroutines, which run until ctx is done.
func (n *Node) runTasks(ctx context.Context, peerSockets cluster.Sockets) {
	links := n.base.Peers.NewLeaseLinks(ctx)
	n.handlers[lease.ConnectionPurpose] = n.base.Peers.AfterVetting(links.Serve)
	n.handlers[vote.PurposeVote] = n.base.Peers.AfterVetting(n.handlers[vote.PurposeVote])
	n.handlers[cluster.ConnPurposeDirectory] = n.base.Peers.ServeDirectory
	n.runService(n.base.Peers.SearchLostNodes, n.membership.WatchStanding, n.membership.MaintainEtcd)
	n.runService(n.drainer.RunSpaceEvacuation, n.drainer.CompleteOrphanedShutdown)
	handlers := lease.Handlers{
		Guests: n.membership.GuestActions(), Send: links.Send, OnNotice: n.leaseAlarms.OnNotice, CountVote: n.base.Peers.CountVote,
		Fence: func(order ha.Fence) {
			if n.membership.MayFence() {
				n.tasks.Go(func() { n.tiebreaker.FencePeer(ctx, order) })
			}
		},
		OnClusterChange: func(ha.ClusterConfig) { n.base.Peers.TriggerSync() },
	}
	n.tasks.Go(func() { n.core.Run(ctx, handlers); links.WaitClosed() })
	n.tasks.Go(func() { n.listener.Run(ctx, peerSockets) })
	for _, run := range n.background {
		n.tasks.Go(func() { run(ctx) })
	}
}

// adoptTimeout limits how long a starting agent tries to reattach to already running guests before
// it reports that it is ready.
const adoptTimeout = 3 * time.Second

// APISocketPath returns the path of the API socket.
func (n *Node) APISocketPath() string { return n.config.APISocketPath() }

// ownClient returns a client of this agent's API.
func (n *Node) ownClient() *api.Client {
	return api.NewClientWithDialer(n.APISocketPath(), n.env.UnixSockets().Dial)
}

// IsLeaseProtocolResponsive reports whether the goroutine of the lease state machine responds
// within timeout.
func (n *Node) IsLeaseProtocolResponsive(ctx context.Context, timeout time.Duration) bool {
	ctx, cancel := context.WithTimeout(ctx, timeout)
	defer cancel()
	return n.core.WithLeaseStateMachine(ctx, func(*ha.LeaseCore) {}) == nil
}

// Components returns the parts that tests call directly.
func (n *Node) Components() components.Services { return n.components }

// Name returns the node's name.
func (n *Node) Name() string { return n.config.Name }

// listenAPI listens on the API's Unix socket. The database lock guarantees that no other agent uses
// this state directory, but another agent may still use the same socket path.
func (c Config) listenAPI() (net.Listener, error) {
	path := c.APISocketPath()
	sockets := c.environment().UnixSockets()
	ctx, cancel := context.WithTimeout(context.Background(), time.Second)
	defer cancel()
	if conn, err := sockets.Dial(ctx, path); err == nil {
		conn.Close()
		return nil, api.Errorf(api.Conflict, "start the agent: another agent already runs at %s", path).
			WithHint("Give this agent its own --runtime-dir.")
	}
	if err := os.Remove(path); err != nil && !errors.Is(err, os.ErrNotExist) {
		return nil, fmt.Errorf("remove the old socket: %w", err)
	}
	listener, err := sockets.Listen(path)
	if err != nil {
		return nil, fmt.Errorf("open the agent's socket: %w", err)
	}
	return listener, nil
}
