package cluster

import (
	"bytes"
	"io"
	"sync"
)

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
