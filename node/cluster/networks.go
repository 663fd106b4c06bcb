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

// Purpose names the connections. Each carries one network one way.
const Purpose = "network"

const (
	kindFrame       wire.Kind = 16
	look                      = time.Second / 2
	networksSilence           = 3 * time.Second // after which a connection is given up
)

// Networks are those that guests of the pair have cards on.
type Networks struct {
	Specs func() []vm.Spec
	Dial  func(ctx context.Context, purpose, name string, opts wire.Options) (*wire.Conn, error)
	Log   *slog.Logger

	trunks sync.Map // an *os.File by name
}

// Run keeps them joined until ctx ends.
func (n *Networks) Run(ctx context.Context) {
	joined := map[string]func(){}
	task.Every(ctx, look, func() {
		var wanted []string
		for _, spec := range n.Specs() {
			for _, card := range spec.NICs {
				if wanted = append(wanted, card.Network); card.Network != "" && joined[card.Network] == nil {
					joined[card.Network] = task.Start(ctx, func(ctx context.Context) { n.join(ctx, card.Network) })
				}
			}
		}
		for name, leave := range joined {
			if !slices.Contains(wanted, name) {
				leave()
				delete(joined, name)
				if err := network.RemovePrivate(name); err != nil {
					n.Log.Warn("cannot remove a network that no guest has", "network", name, "error", err)
				}
			}
		}
	})
	for _, leave := range joined {
		leave()
	}
}

func (n *Networks) join(ctx context.Context, name string) {
	for ; ctx.Err() == nil; task.Pause(ctx, look) {
		conn, err := n.Dial(ctx, Purpose, name, wire.Options{ReadTimeout: networksSilence, WriteTimeout: networksSilence})
		if err != nil {
			continue // that the peer is away has its alarm
		}
		if err := n.send(ctx, name, conn); err != nil {
			n.Log.Warn("a network does not lead to the other node", "network", name, "error", err)
			task.Pause(ctx, networksSilence)
		}
	}
}

// send passes frames on as long as the peer answers. The trunk is new each time: no old frame waits there.
func (n *Networks) send(ctx context.Context, name string, conn *wire.Conn) error {
	defer conn.Close()
	trunk, err := network.Trunk(name)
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

// Serve takes the peer's frames, and says all the time that it does.
func (n *Networks) Serve(ctx context.Context, conn *wire.Conn, hello wire.Hello) {
	conn.SetTimeouts(0, networksSilence)
	defer task.Start(ctx, func(ctx context.Context) {
		defer conn.Close()
		for ctx.Err() == nil && conn.Send(kindFrame, []byte{}) == nil {
			task.Pause(ctx, look)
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
