package cluster

import (
	"context"
	"log/slog"
	"os"
	"slices"
	"sync"
	"time"

	"vmctl/node/task"
	"vmctl/snapshot/wire"
	"vmctl/vm"
	"vmctl/vm/network"
)

// ConnPurposePrivateNetwork identifies the connections that tunnel private (guest-only) networks between the
// nodes. Each connection carries one network in one direction.
const ConnPurposePrivateNetwork = "network"

const (
	kindFrame           wire.FrameKind = 16
	networkPollInterval                = time.Second / 2
	networkTimeout                     = 3 * time.Second // silence after which a connection is closed
)

// PrivateNetworkTunnels connects the private guest networks of the two nodes.
type PrivateNetworkTunnels struct {
	GuestSpecs func() []vm.Spec
	Peer       func() string // returns the name of the node to connect the networks to
	Dial       func(ctx context.Context, node, purpose, name string, opts wire.Options) (*wire.Conn, error)
	Log        *slog.Logger

	trunks sync.Map // maps a network's name to the tap device (*os.File) through which frames pass to and from the peer
}

// Run keeps every network that a guest uses connected to the peer, until ctx is done.
func (n *PrivateNetworkTunnels) Run(ctx context.Context) {
	joined := map[string]func(){}
	task.Every(ctx, networkPollInterval, func() {
		var wanted []string
		for _, spec := range n.GuestSpecs() {
			for _, nic := range spec.NICs {
				if wanted = append(wanted, nic.Network); nic.Network != "" && joined[nic.Network] == nil {
					joined[nic.Network] = task.Start(ctx, func(ctx context.Context) { n.join(ctx, nic.Network) })
				}
			}
		}
		for name, leave := range joined {
			if !slices.Contains(wanted, name) {
				leave()
				delete(joined, name)
				if err := network.RemovePrivateNetwork(name); err != nil {
					n.Log.Warn("cannot remove an unused network", "network", name, "error", err)
				}
			}
		}
	})
	for _, leave := range joined {
		leave()
	}
}

func (n *PrivateNetworkTunnels) join(ctx context.Context, name string) {
	for ; ctx.Err() == nil; task.Sleep(ctx, networkPollInterval) {
		conn, err := n.Dial(ctx, n.Peer(), ConnPurposePrivateNetwork, name, wire.Options{ReadTimeout: networkTimeout, WriteTimeout: networkTimeout})
		if err != nil {
			continue // retry silently, because another alarm already reports an unreachable peer
		}
		if err := n.send(ctx, name, conn); err != nil {
			n.Log.Warn("cannot connect a network to the other node", "network", name, "error", err)
			task.Sleep(ctx, networkTimeout)
		}
	}
}

// send forwards the Ethernet frames of one private network to the peer, for as long as the peer
// answers. It reads them from a tap device on that network. Each call opens a new tap, so that no
// stale frames are queued.
func (n *PrivateNetworkTunnels) send(ctx context.Context, name string, conn *wire.Conn) error {
	defer conn.Close()
	trunk, err := network.OpenPrivateNetworkTap(name)
	if err != nil {
		return err
	}
	n.trunks.Store(name, trunk)
	defer n.trunks.Delete(name)
	defer task.Start(ctx, func(ctx context.Context) {
		defer trunk.Close()
		defer context.AfterFunc(ctx, func() { conn.Close() })()
		for err := error(nil); err == nil; {
			_, _, err = conn.Receive()
		}
	})()
	for frame := make([]byte, 64<<10); ; {
		size, err := trunk.Read(frame)
		if err != nil || conn.Send(kindFrame, frame[:size]) != nil {
			return nil
		}
	}
}

// ReceivePeerFrames receives a private network's Ethernet frames from the peer, and sends
// keepalives in return.
func (n *PrivateNetworkTunnels) ReceivePeerFrames(ctx context.Context, conn *wire.Conn, hello wire.Hello) {
	conn.SetTimeouts(0, networkTimeout)
	defer task.Start(ctx, func(ctx context.Context) {
		defer conn.Close()
		for ctx.Err() == nil && conn.Send(kindFrame, []byte{}) == nil {
			task.Sleep(ctx, networkPollInterval)
		}
	})()
	var frame []byte
	for {
		if _, body, err := conn.Receive(); err != nil || wire.Decode(body, &frame) != nil {
			return
		}
		if trunk, ok := n.trunks.Load(hello.Guest); ok {
			_, _ = trunk.(*os.File).Write(frame)
		}
	}
}
