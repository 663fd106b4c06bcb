package network

import (
	"encoding/binary"
	"errors"
	"fmt"
	"os"
	"slices"
	"syscall"
	"time"
	"unsafe"

	"github.com/vishvananda/netlink"
	"golang.org/x/sys/unix"
)

// socket hears what passes a tap, both ways, and sends to both sides of it.
type socket struct {
	vlan        int // that the tap gives to what the guest sends; 0: none
	file        *os.File
	raw         syscall.RawConn
	fd          int
	tap, bridge int       // their indexes; bridge 0: the tap is on none
	deadline    time.Time // for reading
	buffer      [tagBytes + headBytes]byte
	auxiliary   [64]byte
}

// tagBytes is the length of a VLAN tag. The kernel takes the outer one out of a frame.
const tagBytes = 4

// connectionsQueue is how many bytes may wait to be read: a guest sends bursts.
const connectionsQueue = 8 << 20

// listen begins to hear the segments of TCP that pass a tap: all, or a selection.
func listen(tap string, all bool) (*socket, error) {
	link, err := netlink.LinkByName(tap)
	if err != nil {
		return nil, fmt.Errorf("look up tap %s: %w", tap, err)
	}
	// Made for no protocol: until it is bound it would hear every device.
	fd, err := unix.Socket(unix.AF_PACKET, unix.SOCK_RAW|unix.SOCK_CLOEXEC|unix.SOCK_NONBLOCK, 0)
	if err != nil {
		return nil, fmt.Errorf("open a packet socket: %w", err)
	}
	s := &socket{file: os.NewFile(uintptr(fd), "packets of "+tap), fd: fd, tap: link.Attrs().Index, bridge: link.Attrs().MasterIndex}
	s.raw, err = s.file.SyscallConn()
	err = errors.Join(err, s.choose(all),
		unix.SetsockoptInt(fd, unix.SOL_PACKET, unix.PACKET_AUXDATA, 1),
		unix.SetsockoptInt(fd, unix.SOL_SOCKET, unix.SO_RCVBUFFORCE, connectionsQueue),
		unix.SetsockoptInt(fd, unix.SOL_SOCKET, unix.SO_MARK, Ours),
		unix.Bind(fd, &unix.SockaddrLinklayer{Protocol: network16(unix.ETH_P_ALL), Ifindex: s.tap}))
	if err != nil {
		return nil, errors.Join(fmt.Errorf("listen on tap %s: %w", tap, err), s.file.Close())
	}
	return s, nil
}

// choose has all segments of TCP be heard, or a selection.
func (s *socket) choose(all bool) error {
	program := filter(all)
	return unix.SetsockoptSockFprog(s.fd, unix.SOL_SOCKET, unix.SO_ATTACH_FILTER, &unix.SockFprog{Len: uint16(len(program)), Filter: &program[0]})
}

// next waits for a segment until the deadline, or without end if that is zero. What is
// none is not ok.
func (s *socket) next(deadline time.Time) (heard segment, ok bool, err error) {
	if !deadline.Equal(s.deadline) {
		if err := s.file.SetReadDeadline(deadline); err != nil {
			return heard, false, err
		}
		s.deadline = deadline
	}
	var n, extra int
	var from unix.Sockaddr
	var failed error
	err = s.raw.Read(func(fd uintptr) bool {
		n, extra, _, from, failed = unix.Recvmsg(int(fd), s.buffer[tagBytes:], s.auxiliary[:], 0)
		return !errors.Is(failed, unix.EAGAIN)
	})
	if errors.Is(failed, unix.ENETDOWN) { // it is told once; when the tap is up again, it is heard again
		return heard, false, nil
	}
	if err = errors.Join(err, failed); err != nil {
		return heard, false, err
	}
	frame, size := s.buffer[tagBytes:tagBytes+n], n
	if about := auxiliary(s.auxiliary[:extra]); about != nil {
		size = int(about.Len)
		if about.Status&unix.TP_STATUS_VLAN_VALID != 0 && n >= ethernet {
			frame, size = s.tagged(n, about), size+tagBytes
		}
	}
	link, _ := from.(*unix.SockaddrLinklayer)
	heard, ok = connectionsParse(frame, size, link == nil || link.Pkttype != unix.PACKET_OUTGOING)
	return heard, ok, nil
}

// tagged puts the tag back that the kernel took out.
func (s *socket) tagged(n int, about *unix.TpacketAuxdata) []byte {
	protocol := about.Vlan_tpid
	if about.Status&unix.TP_STATUS_VLAN_TPID_VALID == 0 {
		protocol = typeVLAN
	}
	copy(s.buffer[:12], s.buffer[tagBytes:])
	binary.BigEndian.PutUint16(s.buffer[12:], protocol)
	binary.BigEndian.PutUint16(s.buffer[14:], about.Vlan_tci)
	return s.buffer[:tagBytes+n]
}

// auxiliary is what the kernel says of a packet beside it.
func auxiliary(data []byte) *unix.TpacketAuxdata {
	head, about, _, err := unix.ParseOneSocketControlMessage(data) // nothing else was asked for
	if err != nil || head.Level != unix.SOL_PACKET || head.Type != unix.PACKET_AUXDATA || len(about) < int(unsafe.Sizeof(unix.TpacketAuxdata{})) {
		return nil
	}
	return (*unix.TpacketAuxdata)(unsafe.Pointer(&about[0]))
}

// missed says whether segments were thrown away since it was asked last, for there was
// no room for them.
func (s *socket) missed() bool {
	stats, err := unix.GetsockoptTpacketStats(s.fd, unix.SOL_PACKET, unix.PACKET_STATISTICS)
	return err != nil || stats.Drops > 0
}

// send sends a frame into the guest, or to the others on its network.
func (s *socket) send(f frame) error {
	to := unix.SockaddrLinklayer{Ifindex: s.tap, Protocol: network16(binary.BigEndian.Uint16(f.data[12:])), Halen: 6}
	if !f.toGuest {
		if to.Ifindex = s.bridge; s.bridge == 0 {
			return nil
		}
		if s.vlan != 0 {
			f.data = slices.Concat(f.data[:12], binary.BigEndian.AppendUint32(nil, typeVLAN<<16|uint32(s.vlan)), f.data[12:])
			to.Protocol = network16(typeVLAN)
		}
	}
	copy(to.Addr[:], f.data[:6])
	return unix.Sendto(s.fd, f.data, 0, &to)
}

func (s *socket) close() error { return s.file.Close() }

// network16 is a number as the network has it.
func network16(v uint16) uint16 { return v<<8 | v>>8 }
