package hostnet

import (
	"bytes"
	"context"
	"io"
	"log/slog"
	"slices"
	"sync"
	"time"

	"vmctl/ha/wire"
	"vmctl/node/task"
	"vmctl/vm/network"
	"vmctl/vm/specs"
	"vmctl/vm/wait"
)

// ConnPurposePrivateNetwork identifies the connections that tunnel private (guest-only) networks between the
// nodes. Each connection carries one network in one direction.
const ConnPurposePrivateNetwork = "network"

const (
	kindFrame           wire.FrameKind = 16
	networkPollInterval                = time.Second / 2
	networkTimeout                     = 3 * time.Second // silence after which a connection is closed
)

// Peers are the other nodes. cluster.Peers implements it.
type Peers interface {
	Names() []string
	Dial(ctx context.Context, node, purpose, name string, opts wire.Options) (*wire.Conn, error)
}

// PrivateNetworkTunnels connects the private guest networks of all nodes. Each node has one trunk on a
// network's bridge, and a tunnel to every other node. A frame from a tunnel goes only to the trunk,
// so the mesh has no loops.
type PrivateNetworkTunnels struct {
	GuestSpecs func() []specs.Spec
	Peers      Peers
	Log        *slog.Logger

	trunks sync.Map // *trunk by network name
}

// Run keeps every network that a guest uses connected to the other nodes, until ctx is done.
func (n *PrivateNetworkTunnels) Run(ctx context.Context) {
	task.ForEach(ctx, networkPollInterval, n.networks, func(networkCtx context.Context, name string) {
		for ; networkCtx.Err() == nil; wait.Sleep(networkCtx, networkPollInterval) {
			if len(n.Peers.Names()) == 0 {
				continue
			}
			if err := n.join(networkCtx, name); err != nil {
				n.Log.Warn("cannot connect a network to the other nodes", "network", name, "error", err)
				wait.Sleep(networkCtx, networkTimeout)
			}
		}
		if ctx.Err() != nil {
			return
		}
		if err := network.RemovePrivateNetwork(name); err != nil {
			n.Log.Warn("cannot remove an unused network", "network", name, "error", err)
		}
	})
}

func (n *PrivateNetworkTunnels) networks() (names []string) {
	for _, spec := range n.GuestSpecs() {
		for _, nic := range spec.NICs {
			if nic.Network != "" && !slices.Contains(names, nic.Network) {
				names = append(names, nic.Network)
			}
		}
	}
	return names
}

// join forwards the Ethernet frames of one network to the other nodes, until ctx is done or the trunk fails.
func (n *PrivateNetworkTunnels) join(ctx context.Context, name string) error {
	tap, err := network.OpenPrivateNetworkTap(name)
	if err != nil {
		return err
	}
	defer tap.Close()
	defer context.AfterFunc(ctx, func() { tap.Close() })()
	t := newTrunk(tap)
	n.trunks.Store(name, t)
	defer n.trunks.Delete(name)
	defer task.Start(ctx, func(ctx context.Context) {
		task.ForEach(ctx, networkPollInterval, n.Peers.Names, func(ctx context.Context, node string) {
			for ; ctx.Err() == nil; wait.Sleep(ctx, networkPollInterval) {
				if n.tunnel(ctx, name, node, t) && t.isIsolated() {
					tap.Close() // opening it again repairs a deleted bridge or a detached tap
				}
			}
		})
	})()
	for frame := make([]byte, 64<<10); ; {
		size, err := tap.Read(frame)
		if err != nil {
			return nil
		}
		t.forward(frame[:size])
	}
}

// tunnel sends a trunk's frames to one node, for as long as that node answers. Each call has a new
// queue, so that no stale frames are sent.
func (n *PrivateNetworkTunnels) tunnel(ctx context.Context, name, node string, t *trunk) (wasConnected bool) {
	conn, err := n.Peers.Dial(ctx, node, ConnPurposePrivateNetwork, name, wire.Options{ReadTimeout: networkTimeout, WriteTimeout: networkTimeout})
	if err != nil {
		return false // another alarm reports an unreachable node
	}
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	defer task.Start(ctx, func(ctx context.Context) {
		defer cancel()
		defer conn.Close()
		defer context.AfterFunc(ctx, func() { conn.Close() })()
		for err := error(nil); err == nil; {
			_, _, err = conn.Receive()
		}
	})()
	queue := t.connect(node)
	defer t.disconnect(node)
	for {
		select {
		case <-ctx.Done():
			return true
		case frame := <-queue:
			if conn.Send(kindFrame, frame) != nil {
				return true
			}
		}
	}
}

// ReceivePeerFrames receives a private network's Ethernet frames from another node, and sends
// keepalives in return.
func (n *PrivateNetworkTunnels) ReceivePeerFrames(ctx context.Context, conn *wire.Conn, hello wire.Hello) {
	conn.SetTimeouts(0, networkTimeout)
	defer task.Start(ctx, func(ctx context.Context) {
		defer conn.Close()
		for ctx.Err() == nil && conn.Send(kindFrame, []byte{}) == nil {
			wait.Sleep(ctx, networkPollInterval)
		}
	})()
	var frame []byte
	for {
		if _, body, err := conn.Receive(); err != nil || wire.Decode(body, &frame) != nil {
			return
		}
		if t, ok := n.trunks.Load(hello.Guest); ok {
			t.(*trunk).receive(hello.Node, frame)
		}
	}
}

const (
	tunnelQueueSize = 1000 // frames, as in a NIC's transmit queue
	maxLearnedMACs  = 4096
)

type macAddress [6]byte

// trunk is a learning switch between a network's local bridge and its tunnels.
type trunk struct {
	bridge io.Writer

	mu      sync.Mutex
	tunnels map[string]chan []byte // by node
	nodeOf  map[macAddress]string  // where an address was last seen as a source
}

func newTrunk(bridge io.Writer) *trunk {
	return &trunk{bridge: bridge, tunnels: map[string]chan []byte{}, nodeOf: map[macAddress]string{}}
}

func (t *trunk) connect(node string) <-chan []byte {
	t.mu.Lock()
	defer t.mu.Unlock()
	t.tunnels[node] = make(chan []byte, tunnelQueueSize)
	return t.tunnels[node]
}

func (t *trunk) disconnect(node string) {
	t.mu.Lock()
	defer t.mu.Unlock()
	delete(t.tunnels, node)
}

func (t *trunk) isIsolated() bool {
	t.mu.Lock()
	defer t.mu.Unlock()
	return len(t.tunnels) == 0
}

func addresses(frame []byte) (destination, source macAddress, ok bool) {
	if len(frame) < 12 {
		return destination, source, false
	}
	return macAddress(frame), macAddress(frame[6:]), true
}

// forward queues a local frame for the node of its destination, or for all nodes if that is unknown
// or unreachable. A full queue drops the frame, so that one slow node does not delay the others.
func (t *trunk) forward(frame []byte) {
	destination, source, ok := addresses(frame)
	if !ok {
		return
	}
	frame = bytes.Clone(frame)
	t.mu.Lock()
	defer t.mu.Unlock()
	delete(t.nodeOf, source)
	only := t.tunnels[t.nodeOf[destination]]
	for _, queue := range t.tunnels {
		if only == nil || queue == only {
			select {
			case queue <- frame:
			default:
			}
		}
	}
}

// receive passes a node's frame to the local bridge.
func (t *trunk) receive(node string, frame []byte) {
	if _, source, ok := addresses(frame); ok && source[0]&1 == 0 { // a multicast source would divert all such frames
		t.mu.Lock()
		if len(t.nodeOf) >= maxLearnedMACs {
			clear(t.nodeOf)
		}
		t.nodeOf[source] = node
		t.mu.Unlock()
	}
	_, _ = t.bridge.Write(frame)
}
