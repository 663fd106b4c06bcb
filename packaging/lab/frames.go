package lab

import (
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"os/exec"
	"strings"
	"time"

	"golang.org/x/sys/unix"
)

// EthernetFrame is an Ethernet frame as it leaves a guest's NIC.
type EthernetFrame struct {
	VLAN      int // 0 if untagged
	EtherType int
	Payload   []byte // the bytes after the EtherType
}

// FrameCapture captures the frames that leave a guest's NIC.
type FrameCapture struct{ fd int }

// CaptureFrames starts capturing on the NIC of the only guest on a host's bridge.
func CaptureFrames(ctx context.Context, h *Host, bridge string) (*FrameCapture, error) {
	out, err := exec.CommandContext(ctx, "ip", "-n", h.ns, "-o", "link", "show", "master", bridge).Output()
	if err != nil {
		return nil, fmt.Errorf("list the cards on %s: %w", bridge, err)
	}
	fields := strings.Fields(string(out))
	if len(fields) < 2 {
		return nil, fmt.Errorf("no card is on %s", bridge)
	}
	name, _, _ := strings.Cut(strings.TrimSuffix(fields[1], ":"), "@")
	f := &FrameCapture{fd: -1}
	err = inNamespace(h.ns, func() error {
		index, err := linkIndex(name)
		if err != nil {
			return err
		}
		if f.fd, err = unix.Socket(unix.AF_PACKET, unix.SOCK_RAW|unix.SOCK_CLOEXEC, 0); err != nil {
			return fmt.Errorf("open a packet socket: %w", err)
		}
		timeout := unix.Timeval{Usec: 100_000}
		return errors.Join(
			unix.SetsockoptTimeval(f.fd, unix.SOL_SOCKET, unix.SO_RCVTIMEO, &timeout),
			unix.SetsockoptInt(f.fd, unix.SOL_SOCKET, unix.SO_RCVBUFFORCE, 32<<20),
			unix.SetsockoptInt(f.fd, unix.SOL_PACKET, unix.PACKET_AUXDATA, 1), // the kernel strips VLAN tags
			unix.Bind(f.fd, &unix.SockaddrLinklayer{Protocol: htons(unix.ETH_P_ALL), Ifindex: index}),
		)
	})
	if err != nil {
		return nil, errors.Join(err, f.Close())
	}
	return f, nil
}

// NextFrame waits for the next frame with the given EtherType. It returns false on timeout.
func (f *FrameCapture) NextFrame(etherType int, timeout time.Duration) (captured EthernetFrame, ok bool) {
	data, aux := make([]byte, 64<<10), make([]byte, 256)
	for began := time.Now(); time.Since(began) < timeout; {
		n, length, _, _, err := unix.Recvmsg(f.fd, data, aux, 0)
		if err != nil || n < 14 {
			continue // receive timeout or short frame
		}
		frame := EthernetFrame{EtherType: int(binary.BigEndian.Uint16(data[12:])), Payload: data[14:n], VLAN: vlanTag(aux[:length])}
		if frame.EtherType == etherType {
			return frame, true
		}
	}
	return EthernetFrame{}, false
}

// vlanTag returns the VLAN tag from a struct tpacket_auxdata control message, or 0.
func vlanTag(aux []byte) int {
	messages, err := unix.ParseSocketControlMessage(aux)
	if err != nil {
		return 0
	}
	for _, m := range messages {
		if m.Header.Level == unix.SOL_PACKET && m.Header.Type == unix.PACKET_AUXDATA && len(m.Data) >= 20 {
			if binary.NativeEndian.Uint32(m.Data)&unix.TP_STATUS_VLAN_VALID != 0 {
				return int(binary.NativeEndian.Uint16(m.Data[16:]))
			}
		}
	}
	return 0
}

// Close stops the capture.
func (f *FrameCapture) Close() error {
	if f.fd < 0 {
		return nil
	}
	return unix.Close(f.fd)
}
