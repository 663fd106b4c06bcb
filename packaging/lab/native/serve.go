package native

import (
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"net"
	"os"
	"time"

	"golang.org/x/sys/unix"

	"vmctl/packaging/lab"
)

// Wish is what a request asks of a guest that serves. These declarations have their counterparts in guest/kernel.c.
type Wish byte

const (
	// Ask wants a reply.
	Ask Wish = iota
	// AskToCommit wants a write and a flush, and then a reply.
	AskToCommit
	// AskToLog wants a write and a flush.
	AskToLog

	requestType  = 0x88b5 // an EtherType for experiments
	typeOffset   = 12
	wishOffset   = 14
	numberOffset = 15
	frameLength  = 60
)

// Serve makes a guest with a virtio disk and NIC answer a Requester. Its commits go to the disk's first area bytes.
func (g Guest) Serve(ctx context.Context, area int64) error {
	return g.send(ctx, order{Kind: serve, Places: uint32(area / pageSize), Sectors: pageSize / sectorSize})
}

// Requester sends numbered requests from a lab's switch, as Ethernet frames. One goroutine may send while another receives.
type Requester struct {
	socket  *os.File
	address net.HardwareAddr
}

// NewRequester returns a Requester, which must be closed.
func NewRequester(l *lab.Lab) (*Requester, error) {
	r := &Requester{}
	err := lab.RunInNetNamespace(l.SwitchNetNamespace(), func() error {
		bridge, err := net.InterfaceByName("sw0")
		if err != nil {
			return err
		}
		fd, err := unix.Socket(unix.AF_PACKET, unix.SOCK_RAW|unix.SOCK_NONBLOCK|unix.SOCK_CLOEXEC, 0)
		if err != nil {
			return err
		}
		r.socket = os.NewFile(uintptr(fd), "requests")
		r.address = bridge.HardwareAddr

		protocol := binary.NativeEndian.Uint16(binary.BigEndian.AppendUint16(nil, requestType))
		return unix.Bind(fd, &unix.SockaddrLinklayer{Protocol: protocol, Ifindex: bridge.Index})
	})
	if err != nil {
		return nil, errors.Join(fmt.Errorf("open a packet socket on the switch: %w", err), r.Close())
	}
	return r, nil
}

// Send sends a request to the guest with that MAC address.
func (r *Requester) Send(guest net.HardwareAddr, wish Wish, number uint32) error {
	frame := make([]byte, frameLength)
	copy(frame, guest)
	copy(frame[len(guest):], r.address)
	binary.BigEndian.PutUint16(frame[typeOffset:], requestType)
	frame[wishOffset] = byte(wish)
	binary.BigEndian.PutUint32(frame[numberOffset:], number)

	_, err := r.socket.Write(frame)
	return err
}

// Receive returns the number of the next reply, or os.ErrDeadlineExceeded.
func (r *Requester) Receive(deadline time.Time) (uint32, error) {
	err := r.socket.SetReadDeadline(deadline)
	if err != nil {
		return 0, err
	}

	frame := make([]byte, frameLength)
	_, err = r.socket.Read(frame)
	return binary.BigEndian.Uint32(frame[numberOffset:]), err
}

// Close closes the socket.
func (r *Requester) Close() error { return r.socket.Close() }
