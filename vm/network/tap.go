package network

import (
	"bytes"
	"errors"
	"fmt"
	"net"
	"os"
	"regexp"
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

// BridgeUplinkAdvice tells the user how to give a bridge an uplink.
const BridgeUplinkAdvice = `add the host's NIC to it, as described in /usr/share/doc/vmctl/docs/guides/production-hosts.md under "Bridge"`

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

// pinBridgeMAC keeps a bridge from adopting the MAC address of a new tap, as it would if it had no
// port with a lower address. The address must not change, for two reasons:
//   - Guests have cached the bridge's current address.
//   - A guest's tap has the same address on both hosts, and a bridge does not forward frames
//     addressed to its own ports. The other host could therefore not reach a bridge with that
//     address.
func pinBridgeMAC(bridge netlink.Link, tap net.HardwareAddr) error {
	links, err := retryDump(netlink.LinkList)
	if err != nil {
		return fmt.Errorf("list the ports: %w", err)
	}
	for _, link := range links {
		if a := link.Attrs(); a.MasterIndex == bridge.Attrs().Index && !managedTapPattern.MatchString(a.Name) && bytes.Compare(a.HardwareAddr, tap) < 0 {
			return nil
		}
	}
	if err := netlink.LinkSetHardwareAddr(bridge, bridge.Attrs().HardwareAddr); err != nil {
		return fmt.Errorf("pin the bridge's MAC address: %w", err)
	}
	return nil
}

// maxDumpAttempts limits the retries of a netlink dump that keeps being interrupted.
const maxDumpAttempts = 20

// retryDump repeats a netlink dump that a concurrent change interrupted, since such a dump may also
// omit unrelated entries. After maxDumpAttempts it returns the last result without an error.
func retryDump[T any](list func() ([]T, error)) (all []T, err error) {
	for range maxDumpAttempts {
		if all, err = list(); !errors.Is(err, netlink.ErrDumpInterrupted) {
			return all, err
		}
	}
	return all, nil
}

func joinBridge(tap string, master netlink.Link, mac net.HardwareAddr) error {
	link, err := netlink.LinkByName(tap)
	if err != nil {
		return err
	}
	if err := netlink.LinkSetHardwareAddr(link, mac); err != nil {
		return fmt.Errorf("set the MAC address: %w", err)
	}
	if err := enslave(link, master); err != nil {
		return err
	}
	if err := netlink.LinkSetUp(link); err != nil {
		return fmt.Errorf("bring the link up: %w", err)
	}
	return nil
}

func enslave(link, master netlink.Link) error {
	// Give the port the bridge's MTU first, because a bridge takes the smallest MTU of its ports.
	if err := netlink.LinkSetMTU(link, master.Attrs().MTU); err != nil {
		return fmt.Errorf("set the MTU: %w", err)
	}
	if err := netlink.LinkSetMaster(link, master); err != nil {
		return fmt.Errorf("add the port to the bridge: %w", err)
	}
	return nil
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
	// Remove the side tap last, because its reader answers with a new Divert while the tap exists.
	if err := errors.Join(removeLink(ifbName(tap)), removeLink(tap), removeLink(sideTapName(tap))); err != nil {
		return fmt.Errorf("remove tap %s: %w", tap, err)
	}
	return nil
}

// removeLink deletes a link if it exists.
func removeLink(name string) error {
	link, err := netlink.LinkByName(name)
	if err == nil {
		err = netlink.LinkDel(link)
	}
	if isLinkNotFound(err) {
		return nil
	}
	return err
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

// CheckBridgeExists returns an error unless the host has the named bridge.
func CheckBridgeExists(name string) error {
	if isPrivate(name) {
		return nil // the bridge of a private network is created on demand
	}
	_, err := findBridge(name)
	return err
}

func findBridge(name string) (netlink.Link, error) {
	if isPrivate(name) {
		return ensurePrivateBridge(name)
	}
	link, err := netlink.LinkByName(name)
	if isLinkNotFound(err) {
		return nil, fmt.Errorf("%w: %s: create it, and %s", errNoBridge, name, BridgeUplinkAdvice)
	}
	if err != nil {
		return nil, fmt.Errorf("look up bridge %s: %w", name, err)
	}
	if link.Type() != "bridge" {
		return nil, fmt.Errorf("%w: %s is a %s, not a Linux bridge: create one, and %s", errNoBridge, name, link.Type(), BridgeUplinkAdvice)
	}
	return link, nil
}

func isLinkNotFound(err error) bool {
	var notFound netlink.LinkNotFoundError
	return errors.As(err, &notFound) || errors.Is(err, unix.ENODEV)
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
