package network

import (
	"cmp"
	"errors"
	"fmt"
	"os"
	"slices"
	"strings"
	"sync"

	"github.com/vishvananda/netlink"
	"golang.org/x/sys/unix"

	"vmctl/vm/specs"
)

// privatePrefix and trunkPrefix start the names of a private network's bridge and trunk port. A
// private network is a bridge for guests only, on which the host neither sends nor receives. The
// trunk port links it to the bridge of the same name on the other host.
const privatePrefix, trunkPrefix = specs.PrivateBridgePrefix, "vmt-"

// privateBridgeMu serializes the creation and removal of private bridges.
var privateBridgeMu sync.Mutex

// PrivateNetworkOf returns the private network that a bridge belongs to, or "" for any other
// bridge.
func PrivateNetworkOf(bridge string) string {
	if !isPrivate(bridge) {
		return ""
	}
	return strings.TrimPrefix(bridge, privatePrefix)
}

// SanitizePrivateNetworkName derives a private network name from a string of lower-case letters,
// digits, dots and hyphens.
func SanitizePrivateNetworkName(name string) string {
	return cmp.Or(strings.ReplaceAll(name[:min(len(name), 11)], ".", "-"), "apart")
}

func isPrivate(bridge string) bool { return strings.HasPrefix(bridge, privatePrefix) }

func ensurePrivateBridge(name string) (netlink.Link, error) {
	privateBridgeMu.Lock()
	defer privateBridgeMu.Unlock()
	err := netlink.LinkAdd(&netlink.Bridge{LinkAttrs: netlink.LinkAttrs{Name: name}, MulticastSnooping: new(false)})
	if err != nil && !errors.Is(err, unix.EEXIST) {
		return nil, fmt.Errorf("create bridge %s: %w", name, err)
	}
	link, err := netlink.LinkByName(name)
	if err != nil || link.Attrs().RawFlags&unix.IFF_UP != 0 {
		return link, err
	}
	if err := errors.Join(attachProgram(link, netlink.HANDLE_MIN_INGRESS, constantProgram(tcDrop)), attachProgram(link, netlink.HANDLE_MIN_EGRESS, constantProgram(tcDrop))); err != nil {
		return nil, fmt.Errorf("isolate the host from bridge %s: %w", name, err)
	}
	return link, netlink.LinkSetUp(link)
}

// disableIPv6 stops the host from sending IPv6 traffic on a port.
func disableIPv6(port string) {
	_ = os.WriteFile("/proc/sys/net/ipv6/conf/"+port+"/disable_ipv6", []byte("1"), 0) // the kernel may lack IPv6
}

// OpenPrivateNetworkTap adds a tap to a private network's bridge, through which the caller
// exchanges frames with the other host. The tap exists until the file is closed. Each Read or Write
// transfers one frame.
func OpenPrivateNetworkTap(networkName string) (*os.File, error) {
	bridge, err := ensurePrivateBridge(specs.PrivateBridgeName(networkName))
	if err != nil {
		return nil, err
	}
	tap := &netlink.Tuntap{
		LinkAttrs: netlink.LinkAttrs{Name: trunkPrefix + networkName}, Mode: netlink.TUNTAP_MODE_TAP, Flags: netlink.TUNTAP_NO_PI, NonPersist: true, Queues: 1,
	}
	if err := netlink.LinkAdd(tap); err != nil {
		return nil, fmt.Errorf("create tap %s: %w", tap.Name, err)
	}
	disableIPv6(tap.Name)
	if err := errors.Join(enslave(tap, bridge), netlink.LinkSetUp(tap)); err != nil {
		return nil, errors.Join(fmt.Errorf("attach tap %s: %w", tap.Name, err), tap.Fds[0].Close())
	}
	return tap.Fds[0], nil
}

// RemovePrivateNetwork removes the bridge of a private network, unless the bridge still has ports.
func RemovePrivateNetwork(name string) error {
	privateBridgeMu.Lock()
	defer privateBridgeMu.Unlock()
	bridge, err := netlink.LinkByName(specs.PrivateBridgeName(name))
	if isLinkNotFound(err) {
		return nil
	}
	links, listErr := retryDump(netlink.LinkList)
	if err := errors.Join(err, listErr); err != nil || slices.ContainsFunc(links, func(l netlink.Link) bool { return l.Attrs().MasterIndex == bridge.Attrs().Index }) {
		return err
	}
	return netlink.LinkDel(bridge)
}
