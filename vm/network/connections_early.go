package network

import (
	"errors"
	"net"
	"sync"
)

// EarlyCapture captures the TCP segments of a guest that is being resumed, until a ConnTracker takes
// over. The zero value is ready for use, and a nil EarlyCapture holds nothing.
type EarlyCapture struct {
	mu      sync.Mutex
	sockets map[string]*packetSocket // by tap name
}

// Add starts capturing on a tap whose QEMU has not loaded its device state yet.
//
// It also sends QEMU an expendable frame. A paused QEMU reads one frame from the tap and then stops.
// Loading the state changes the length of the virtio-net header, and so garbles that frame, which
// would otherwise be a client's retransmission.
func (c *EarlyCapture) Add(tap string, guestMAC net.HardwareAddr) error {
	socket, err := openCapture(tap, true)
	if err != nil {
		return err
	}
	if err := socket.send(frame{toGuest: true, data: BuildAnnouncement(guestMAC)}); err != nil {
		return errors.Join(err, socket.close())
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.sockets == nil {
		c.sockets = map[string]*packetSocket{}
	}
	c.sockets[tap] = socket
	return nil
}

// take returns the socket of a tap, which the caller must close, or nil.
func (c *EarlyCapture) take(tap string) *packetSocket {
	if c == nil {
		return nil
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	socket := c.sockets[tap]
	delete(c.sockets, tap)
	return socket
}

// Close ends the captures that no tracker has taken over.
func (c *EarlyCapture) Close() {
	if c == nil {
		return
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	for _, socket := range c.sockets {
		_ = socket.close()
	}
	c.sockets = nil
}
