package snapshots

import (
	"context"
	"errors"
	"fmt"
	"net"
	"net/http"
	"slices"
	"sync"
	"time"

	"vmctl/ha/wire"
	"vmctl/node/cluster"
	"vmctl/node/peerapi"
	"vmctl/node/protocol"
	"vmctl/node/task"
	"vmctl/snapshot"
	"vmctl/snapshot/repository"
)

// ConnPurpose identifies the connections on which a node reads and writes another's snapshot store.
const ConnPurpose = "snapshots"

// idleTimeout is how long an idle snapshot connection is kept for reuse.
const idleTimeout = 30 * time.Second

// remoteListTimeout limits how long a listing waits for the other nodes.
const remoteListTimeout = 3 * time.Second

// reachabilityInterval is how often an open connection checks that its node is still reachable.
const reachabilityInterval = time.Second

// errUnreachable means that a node does not answer, or does not support snapshots.
var errUnreachable = errors.New("does not answer")

// remotes gives access to the snapshot stores of the other nodes.
type remotes interface {
	// reachable returns the other nodes that answer and support snapshots.
	reachable() []string
	// open returns a node's store. It fails with errUnreachable if reachable omits the node.
	open(ctx context.Context, node string) (*snapshot.Store, error)
}

// remoteStores implements remotes with the cluster's connections.
type remoteStores struct {
	peers     *cluster.Peers
	findSpare repository.SpareFunc
	stores    sync.Map // *snapshot.Store by node
}

func (p *remoteStores) reachable() []string {
	return slices.DeleteFunc(p.peers.Reachable(), func(node string) bool { return p.peers.Info(node).Protocol == protocol.Unknown })
}

func (p *remoteStores) open(ctx context.Context, node string) (*snapshot.Store, error) {
	if !slices.Contains(p.reachable(), node) {
		return nil, fmt.Errorf("node %s %w", node, errUnreachable)
	}
	store, ok := p.stores.Load(node)
	if !ok {
		transport := &http.Transport{DialContext: p.dialer(node), IdleConnTimeout: idleTimeout}
		repo, err := repository.Open(ctx, repository.NewRemoteBackend(node, transport), repository.Options{FindSpare: p.findSpare})
		if err != nil {
			return nil, err
		}
		store, _ = p.stores.LoadOrStore(node, snapshot.NewStore(repo))
	}
	return store.(*snapshot.Store), nil
}

// dialer returns connections that end once their node is unreachable. TCP would retransmit for many minutes, and a restore waits
// for its copy while the guest is paused.
func (p *remoteStores) dialer(node string) func(ctx context.Context, network, addr string) (net.Conn, error) {
	dial := peerapi.Dialer(p.peers.DialBulk, node, ConnPurpose)
	return func(ctx context.Context, network, addr string) (net.Conn, error) {
		conn, err := dial(ctx, network, addr)
		if err != nil {
			return nil, err
		}

		open, endWatch := context.WithCancel(context.Background())
		watched := watchedConn{conn, endWatch}
		go task.Every(open, reachabilityInterval, func() {
			if !p.peers.IsReachable(node) {
				watched.Close()
			}
		})
		return watched, nil
	}
}

// watchedConn is a connection with a goroutine that lasts as long as it does.
type watchedConn struct {
	net.Conn
	endWatch context.CancelFunc
}

func (c watchedConn) Close() error {
	c.endWatch()
	return c.Conn.Close()
}

// ServeStore serves this node's snapshot store to another node on one connection.
func (s *Stores) ServeStore(ctx context.Context, conn *wire.Conn, hello wire.Hello) {
	store, err := s.Local.Open(ctx) // creates the store on first use
	if err != nil {
		s.Log.Warn("cannot open the snapshots of this node for another node", "node", hello.Node, "error", err)
		conn.Close()
		return
	}
	peerapi.Serve(ctx, conn, repository.NewBackendHandler(store.Repository().CatalogingBackend()), s.Log)
}

// FetchSoleCopies copies the snapshots that only the given node has to this node, and returns their number.
func (s *Stores) FetchSoleCopies(ctx context.Context, node string) (fetched int, _ error) {
	remoteStore, err := s.remotes.open(ctx, node)
	if err != nil {
		return 0, err
	}
	theirs, err := remoteStore.List(ctx) // unlike list, this fails if the node does not answer
	if err != nil && len(snapshot.UnreadableSnapshotKeys(err)) == 0 {
		return 0, err
	}
	all, err := s.list(ctx)
	if err != nil {
		return 0, err
	}
	for _, snap := range theirs {
		if snap.Passing || slices.ContainsFunc(all, func(k storedSnapshot) bool { return k.ID == snap.ID && !slices.Equal(k.nodes, []string{node}) }) {
			continue
		}
		if _, err := s.fetch(ctx, storedSnapshot{snap, remoteStore, []string{node}}); err != nil {
			return fetched, fmt.Errorf("snapshot %s of %s: %w", snap.Name, snap.Spec.Name, err)
		}
		fetched++
	}
	return fetched, nil
}
