package network

import (
	"errors"
	"fmt"
	"net"
	"os"
	"regexp"
	"slices"
	"strconv"
	"syscall"

	"github.com/vishvananda/netlink"
	"golang.org/x/sys/unix"

	"vmctl/vm/specs"
)

// Sentinel errors, for use with errors.Is.
var (
	// errNoBridge means that the host has no bridge of that name.
	errNoBridge = errors.New("no such bridge")
	// errNoTap means that the host has no tap of that name.
	errNoTap = errors.New("no such tap")
	// ErrTapInUse means that a running process has the tap open.
	ErrTapInUse = errors.New("tap is in use")
)

const tapPrefix = specs.TapPrefix

var managedTapPattern = regexp.MustCompile(`^` + tapPrefix + `[0-9a-f]{8}n[0-9]{1,2}$`)

// AttachTap creates a tap and attaches it to the bridge. QEMU must open the tap as multiqueue if
// and only if queues is greater than one.
//
// The tap's MAC address is guestMAC with the first byte set to 0xfe. A bridge adopts the lowest
// address among its ports, so this high address keeps the bridge on that of its physical NIC.
func AttachTap(tap, bridge, guestMAC string, queues int) (err error) {
	defer func() {
		if err != nil {
			err = fmt.Errorf("attach tap %s to bridge %s: %w", tap, bridge, err)
		}
	}()
	if !managedTapPattern.MatchString(tap) {
		return errors.New("not a name given by vmctl")
	}
	mac, err := net.ParseMAC(guestMAC)
	if err != nil {
		return err
	}
	if len(mac) != 6 {
		return fmt.Errorf("%q is not a 48-bit MAC address", guestMAC)
	}
	master, err := findBridge(bridge)
	if err != nil {
		return err
	}
	mac[0] = 0xfe
	if err := pinBridgeMAC(master, mac); err != nil {
		return err
	}
	if err := recreateTap(tap, queues > 1); err != nil {
		return err
	}
	defer func() {
		if err != nil {
			err = errors.Join(err, RemoveTap(tap))
		}
	}()
	disableIPv6(tap)
	return joinBridge(tap, master, mac)
}

// ReattachTap puts a tap created by AttachTap back on its bridge if it is on none, and reports
// whether it did. A bridge loses its ports when it is recreated, as in a restart of the host's
// network. The tap's link state is unchanged. A tap that is gone or on another bridge is left
// alone.
func ReattachTap(tap, bridge string) (joined bool, err error) {
	if !managedTapPattern.MatchString(tap) {
		return false, fmt.Errorf("reattach tap %s to bridge %s: not a name given by vmctl", tap, bridge)
	}
	link, err := netlink.LinkByName(tap)
	if isLinkNotFound(err) || err == nil && link.Attrs().MasterIndex != 0 {
		return false, nil
	}
	var master netlink.Link
	if err == nil {
		master, err = findBridge(bridge)
	}
	if err == nil {
		err = pinBridgeMAC(master, link.Attrs().HardwareAddr)
	}
	if err == nil {
		err = enslave(link, master)
	}
	if err != nil && !isLinkNotFound(err) {
		return false, fmt.Errorf("reattach tap %s to its bridge: %w", tap, err)
	}
	return err == nil, nil
}

// TapLinkState is the state of a tap as a bridge port.
type TapLinkState int

// States of a tap as a bridge port.
const (
	LinkDown             TapLinkState = iota
	LinkUpDroppingFrames              // the bridge port is up, but frames for the guest are dropped
	LinkUp
)

// tapQueueLen is the number of packets queued for the tap's reader. It is the kernel's default.
const tapQueueLen = 1000

// SetTapLinkState sets the state of a tap created by AttachTap. In LinkDown and LinkUpDroppingFrames, frames
// for the guest are dropped, so none pile up before QEMU reads them. LinkUpDroppingFrames is for a guest that
// may soon arrive on this host. A bridge with STP, the default of netplan and NetworkManager,
// blocks a port for 30 seconds after it comes up, and LinkUpDroppingFrames lets that time pass in advance.
func SetTapLinkState(tap string, state TapLinkState) error {
	if !managedTapPattern.MatchString(tap) {
		return fmt.Errorf("set link of tap %s: not a name given by vmctl", tap)
	}
	link, err := netlink.LinkByName(tap)
	if err == nil {
		switch state {
		case LinkDown:
			err = netlink.LinkSetDown(link)
		case LinkUpDroppingFrames:
			err = errors.Join(netlink.LinkSetTxQLen(link, 0), netlink.LinkSetUp(link))
		case LinkUp:
			err = errors.Join(netlink.LinkSetTxQLen(link, tapQueueLen), netlink.LinkSetUp(link))
		}
	}
	if err != nil {
		return fmt.Errorf("set link of tap %s: %w", tap, err)
	}
	return nil
}

// RemoveTap deletes a tap created by AttachTap, its IFB device and its side tap. A missing tap is
// not an error.
func RemoveTap(tap string) error {
	if !managedTapPattern.MatchString(tap) {
		return fmt.Errorf("remove tap %s: not a name given by vmctl", tap)
	}
	state := lockTap(tap)
	defer state.Unlock()
	state.isDiverted = false
	heldTables.Delete(tap)

	// Remove the side tap last, because its reader answers with a new Divert while the tap exists.
	if err := errors.Join(removeLink(ifbName(tap)), removeLink(tap), removeLink(sideTapName(tap))); err != nil {
		return fmt.Errorf("remove tap %s: %w", tap, err)
	}
	return nil
}

// CheckTapExists returns an error unless the host has the named tap. It is for taps that the
// administrator creates, not vmctl.
func CheckTapExists(name string) error {
	link, err := netlink.LinkByName(name)
	if isLinkNotFound(err) {
		return fmt.Errorf("%w: %s: create it with \"ip tuntap add %s mode tap vnet_hdr\"", errNoTap, name, name)
	}
	if err != nil {
		return fmt.Errorf("look up tap %s: %w", name, err)
	}
	if tap, ok := link.(*netlink.Tuntap); !ok || tap.Mode != netlink.TUNTAP_MODE_TAP {
		return fmt.Errorf("%w: %s is a %s", errNoTap, name, link.Type())
	}
	return nil
}

// recreateTap creates a persistent tap, replacing an existing one unless that is in use.
func recreateTap(name string, multiqueue bool) error {
	if _, err := netlink.LinkByName(name); err == nil {
		if err := withExistingTap(name, func(int) error { return nil }); err != nil {
			return err
		}
		if err := RemoveTap(name); err != nil {
			return err
		}
	} else if !isLinkNotFound(err) {
		return err
	}
	return withTap(name, multiqueue, func(fd int) error {
		return os.NewSyscallError("make the tap persistent", unix.IoctlSetInt(fd, unix.TUNSETPERSIST, 1))
	})
}

// withExistingTap opens an existing tap while do runs. It returns ErrTapInUse if a process has the
// tap open.
func withExistingTap(name string, do func(fd int) error) error {
	link, err := netlink.LinkByName(name)
	if err != nil {
		return err
	}
	tap, _ := link.(*netlink.Tuntap)
	multiqueue := tap != nil && tap.Flags&netlink.TUNTAP_MULTI_QUEUE != 0
	if multiqueue && tap.Queues+tap.DisabledQueues > 0 { // opening a multiqueue tap that is in use would not fail, but add a queue
		return ErrTapInUse
	}
	return withTap(name, multiqueue, do)
}

// withTap opens a tap, creating it if necessary, while do runs. IFF_VNET_HDR is what virtio-net
// needs for checksum and segmentation offload.
func withTap(name string, multiqueue bool, do func(fd int) error) error {
	// Block forks while the tap is open, because a child process would hold the tap open until it
	// execs.
	syscall.ForkLock.RLock()
	defer syscall.ForkLock.RUnlock()
	fd, err := unix.Open("/dev/net/tun", unix.O_RDWR|unix.O_CLOEXEC, 0)
	if err != nil {
		return fmt.Errorf("open /dev/net/tun: %w", err)
	}
	defer unix.Close(fd)
	request, err := unix.NewIfreq(name)
	if err != nil {
		return err
	}
	flags := uint16(unix.IFF_TAP | unix.IFF_NO_PI | unix.IFF_VNET_HDR)
	if multiqueue {
		flags |= unix.IFF_MULTI_QUEUE
	}
	request.SetUint16(flags)
	if err := unix.IoctlIfreq(fd, unix.TUNSETIFF, request); err != nil {
		if errors.Is(err, unix.EBUSY) {
			return ErrTapInUse
		}
		return fmt.Errorf("open the tap: %w", err)
	}
	return do(fd)
}

// TapWriter sends frames in the name of a guest, through the descriptor with which QEMU uses the
// tap. The frames therefore pass the NIC's filters, VLAN tagging and rate limit, and the bridge learns
// from them, whether or not the guest runs.
type TapWriter struct {
	tap string
	fd  int
}

// OpenTapWriter duplicates a process's descriptor of a tap.
func OpenTapWriter(pid int, tap string) (w *TapWriter, err error) {
	defer func() {
		if err != nil {
			err = fmt.Errorf("open tap %s of process %d: %w", tap, pid, err)
		}
	}()
	pidfd, err := unix.PidfdOpen(pid, 0)
	if err != nil {
		return nil, err
	}
	defer unix.Close(pidfd)
	dir := fmt.Sprintf("/proc/%d/fd/", pid)
	entries, err := os.ReadDir(dir)
	if err != nil {
		return nil, err
	}
	for _, entry := range entries {
		if target, _ := os.Readlink(dir + entry.Name()); target != "/dev/net/tun" {
			continue
		}
		number, _ := strconv.Atoi(entry.Name())
		fd, err := unix.PidfdGetfd(pidfd, number, 0)
		if err != nil {
			return nil, err
		}
		var request unix.Ifreq
		if unix.IoctlIfreq(fd, unix.TUNGETIFF, &request) == nil && request.Name() == tap {
			return &TapWriter{tap: tap, fd: fd}, nil
		}
		_ = unix.Close(fd)
	}
	return nil, errors.New("the process does not use it")
}

// Write sends an Ethernet frame. vnetHeader is the virtio-net header that describes the frame's
// offloads, or empty if it uses none.
func (w *TapWriter) Write(vnetHeader, frame []byte) error {
	size, err := w.vnetHeaderSize()
	if err == nil {
		header := make([]byte, size) // the lengths differ only in fields that the kernel ignores
		copy(header, vnetHeader)
		_, err = unix.Write(w.fd, append(header, frame...))
	}
	if err != nil {
		return fmt.Errorf("send a frame through tap %s: %w", w.tap, err)
	}
	return nil
}

// vnetHeaderSize returns the header length that QEMU has set for the tap.
func (w *TapWriter) vnetHeaderSize() (int, error) {
	var request unix.Ifreq
	if err := unix.IoctlIfreq(w.fd, unix.TUNGETIFF, &request); err != nil || request.Uint16()&unix.IFF_VNET_HDR == 0 {
		return 0, err
	}
	size, err := unix.IoctlGetUint32(w.fd, unix.TUNGETVNETHDRSZ)
	return int(size), err
}

// Close closes the duplicate descriptor.
func (w *TapWriter) Close() error { return unix.Close(w.fd) }

// BuildAnnouncement returns a frame from which switches learn the location of a MAC address. Like
// QEMU's announcement it is a RARP request, which needs no IP address.
func BuildAnnouncement(source net.HardwareAddr) []byte {
	const minFrameSize = 60
	broadcast, noAddress := []byte{0xff, 0xff, 0xff, 0xff, 0xff, 0xff}, make([]byte, 4)
	request := []byte{0x80, 0x35, 0, 1, 8, 0, 6, 4, 0, 3} // RARP; Ethernet and IPv4, and their address lengths; request
	data := slices.Concat(broadcast, source, request, source, noAddress, source, noAddress)
	return append(data, make([]byte, max(minFrameSize-len(data), 0))...)
}
