package network

import (
	"bytes"
	"cmp"
	"crypto/sha256"
	"encoding/binary"
	"errors"
	"fmt"
	"net"
	"net/netip"
	"os"
	"runtime"
	"slices"
	"time"

	"github.com/google/nftables"
	"github.com/google/nftables/expr"
	"github.com/vishvananda/netlink"
	"github.com/vishvananda/netns"
	"golang.org/x/sys/unix"
)

// serviceNamespace is the network namespace in which this host holds a virtual IP and balances its
// connections.
type serviceNamespace struct {
	VIP
	handle netns.NsHandle
	port   string // name of the bridge port
	eth0   netlink.Link
	mac    net.HardwareAddr
	arp    *os.File
	seen   map[netip.AddrPort]bool // backends that have passed a health check at least once
}

// onLockedThread runs f on a locked OS thread that f may move to another network namespace, and
// restores the thread's namespace afterwards.
func onLockedThread(f func() error) error {
	runtime.LockOSThread()
	if unix.Gettid() == unix.Getpid() {
		// The main thread must not change its network namespace, because /proc/net shows that
		// namespace. While the main thread is locked here, a new goroutine gets another thread.
		defer runtime.UnlockOSThread()
		done := make(chan error)
		go func() { done <- onLockedThread(f) }()
		return <-done
	}
	original, err := netns.Get()
	if err == nil {
		defer original.Close()
		err = f()
		if restoreErr := netns.Set(original); restoreErr != nil {
			return restoreErr // leave the thread locked, so that Go discards it instead of reusing it in the wrong namespace
		}
	}
	runtime.UnlockOSThread()
	return err
}

func (s *serviceNamespace) inside(f func() error) error {
	return onLockedThread(func() error {
		if err := netns.Set(s.handle); err != nil {
			return err
		}
		return f()
	})
}

func openServiceNamespace(node string, vip VIP) (_ *serviceNamespace, err error) {
	sum := sha256.Sum256(fmt.Append(nil, node, vip.Address.Addr()))
	s := &serviceNamespace{
		VIP: vip, port: fmt.Sprintf("%s%x", VIPVethNamePrefix, vip.Address.Addr().As4()),
		mac: slices.Concat(serviceMACPrefix, sum[:4]), seen: map[netip.AddrPort]bool{},
	}
	if err := onLockedThread(func() (err error) { s.handle, err = netns.New(); return err }); err != nil {
		return nil, fmt.Errorf("create a network namespace: %w", err)
	}
	defer func() {
		if err != nil {
			s.close()
		}
	}()
	if err := attachNamespace(s.port, s.Bridge, int(s.handle), s.mac); err != nil {
		return nil, err
	}
	return s, s.inside(func() (err error) {
		if s.eth0, err = netlink.LinkByName("eth0"); err != nil {
			return err
		}
		for name, value := range map[string]string{"ip_forward": "1", "conf/all/send_redirects": "0", "conf/eth0/send_redirects": "0"} {
			err = cmp.Or(err, os.WriteFile("/proc/sys/net/ipv4/"+name, []byte(value), 0))
		}
		_ = os.WriteFile("/proc/sys/net/ipv6/conf/eth0/disable_ipv6", []byte("1"), 0) // the kernel may lack IPv6
		fd, socketErr := unix.Socket(unix.AF_PACKET, unix.SOCK_RAW|unix.SOCK_CLOEXEC|unix.SOCK_NONBLOCK, 0)
		if socketErr != nil {
			return socketErr
		}
		s.arp = os.NewFile(uintptr(fd), "ARP")
		return cmp.Or(err, netlink.LinkSetUp(s.eth0), bindARP(fd, s.eth0.Attrs().Index))
	})
}

func (s *serviceNamespace) close() {
	_ = netlink.LinkDel(&netlink.Veth{LinkAttrs: netlink.LinkAttrs{Name: s.port}}) // if this fails, the kernel removes the veth with the namespace
	_, _ = s.arp.Close(), s.handle.Close()
}

// probe sends an ARP probe for the VIP and collects ARP traffic for one round. If announce is set,
// it also sends a gratuitous ARP.
func (s *serviceNamespace) probe(announce bool) (h probeResult, err error) {
	if port, err := netlink.LinkByName(s.port); err != nil || port.Attrs().MasterIndex == 0 || port.Attrs().Flags&net.FlagUp == 0 {
		return h, fmt.Errorf("the service's port is down or detached from bridge %s", s.Bridge)
	}
	address := s.Address.Addr().AsSlice()
	request := func(from []byte) {
		// Ignore write errors: an ARP probe that cannot be sent counts as unanswered.
		_, _ = s.arp.Write(arpRequest(s.mac, from, address))
	}
	if request(make([]byte, 4)); announce {
		request(address)
	}
	frame, end := make([]byte, 64), time.Now().Add(arpProbeInterval)
	for err = s.arp.SetDeadline(end); err == nil; {
		var n int
		if n, err = s.arp.Read(frame); n < 42 {
			continue
		}
		switch mac, from, to := frame[22:28], frame[28:32], frame[38:42]; {
		case bytes.Equal(mac, s.mac):
		case bytes.Equal(from, address):
			h.holder = slices.Clone(mac)
		case isServiceMAC(mac) && bytes.Equal(from, make([]byte, 4)) && bytes.Equal(to, address):
			h.rival = slices.Clone(mac)
		}
	}
	if h.stalled = time.Since(end) > arpProbeInterval; errors.Is(err, os.ErrDeadlineExceeded) {
		err = s.arp.SetDeadline(time.Time{})
	}
	return h, err
}

// setHeld adds the VIP and its default route to the namespace, or removes the VIP.
func (s *serviceNamespace) setHeld(held bool) error {
	address := &netlink.Addr{IPNet: &net.IPNet{IP: s.Address.Addr().AsSlice(), Mask: net.CIDRMask(s.Address.Bits(), 32)}}
	return s.inside(func() error {
		if !held {
			return netlink.AddrDel(s.eth0, address)
		}
		if err := netlink.AddrAdd(s.eth0, address); err != nil || !s.Gateway.IsValid() {
			return err
		}
		return netlink.RouteReplace(&netlink.Route{Gw: s.Gateway.AsSlice(), LinkIndex: s.eth0.Attrs().Index})
	})
}

// route atomically replaces the nftables rules, so that new connections to the virtual IP go to the
// backend instances round-robin. Connections are masqueraded, so that the backends' replies return
// through this namespace.
func (s *serviceNamespace) route(instances []netip.AddrPort) error {
	c := &nftables.Conn{}
	table := c.AddTable(&nftables.Table{Family: nftables.TableFamilyIPv4, Name: "vmctl"})
	in := c.AddChain(&nftables.Chain{
		Name: "in", Table: table, Type: nftables.ChainTypeNAT, Hooknum: nftables.ChainHookPrerouting, Priority: nftables.ChainPriorityNATDest,
	})
	out := c.AddChain(&nftables.Chain{
		Name: "out", Table: table, Type: nftables.ChainTypeNAT, Hooknum: nftables.ChainHookPostrouting, Priority: nftables.ChainPriorityNATSource,
	})
	c.FlushTable(table)
	c.AddRule(&nftables.Rule{Table: table, Chain: out, Exprs: []expr.Any{&expr.Masq{}}})
	// Drop packets for any address but the virtual IP, so that the namespace is not a router.
	c.AddRule(&nftables.Rule{Table: table, Chain: in, Exprs: []expr.Any{
		&expr.Payload{DestRegister: 1, Base: expr.PayloadBaseNetworkHeader, Offset: 16, Len: 4},
		&expr.Cmp{Op: expr.CmpOpNeq, Register: 1, Data: s.Address.Addr().AsSlice()},
		&expr.Verdict{Kind: expr.VerdictDrop},
	}})
	remaining := map[uint16]uint32{}
	for _, instance := range instances {
		remaining[instance.Port()]++
	}
	for _, instance := range instances {
		c.AddRule(&nftables.Rule{Table: table, Chain: in, Exprs: []expr.Any{
			&expr.Meta{Key: expr.MetaKeyL4PROTO, Register: 1}, &expr.Cmp{Register: 1, Data: []byte{unix.IPPROTO_TCP}},
			&expr.Payload{DestRegister: 1, Base: expr.PayloadBaseTransportHeader, Offset: 2, Len: 2},
			&expr.Cmp{Register: 1, Data: binary.BigEndian.AppendUint16(nil, instance.Port())},
			&expr.Numgen{Register: 1, Modulus: remaining[instance.Port()], Type: unix.NFT_NG_INCREMENTAL}, &expr.Cmp{Register: 1, Data: make([]byte, 4)},
			&expr.Immediate{Register: 1, Data: instance.Addr().AsSlice()}, &expr.NAT{Type: expr.NATTypeDestNAT, Family: unix.NFPROTO_IPV4, RegAddrMin: 1},
		}})
		remaining[instance.Port()]--
	}
	if len(instances) == 0 { // with no healthy backend, drop TCP packets: clients retry after silence but give up after a reset
		c.AddRule(&nftables.Rule{Table: table, Chain: in, Exprs: []expr.Any{
			&expr.Meta{Key: expr.MetaKeyL4PROTO, Register: 1}, &expr.Cmp{Register: 1, Data: []byte{unix.IPPROTO_TCP}}, &expr.Verdict{Kind: expr.VerdictDrop},
		}})
	}
	if err := s.inside(c.Flush); err != nil {
		return fmt.Errorf("install the nftables load-balancing rules: %w", err)
	}
	return nil
}

// VIPVethNamePrefix is the name prefix of the veth ports that connect the network namespace of a
// virtual IP to a bridge.
const VIPVethNamePrefix = "vms-"

// attachNamespace connects a network namespace to a bridge with a veth pair. The bridge end is
// named port; the namespace end is eth0 and has the given MAC address.
func attachNamespace(port, bridge string, namespace int, mac net.HardwareAddr) error {
	master, err := findBridge(bridge)
	if err != nil {
		return err
	}
	if stale, err := netlink.LinkByName(port); err == nil {
		_ = netlink.LinkDel(stale) // left by an earlier agent; the kernel is about to remove it
	}
	portMAC := slices.Concat(net.HardwareAddr{0xfe}, mac[1:])
	err = netlink.LinkAdd(&netlink.Veth{
		LinkAttrs: netlink.LinkAttrs{Name: port, MTU: master.Attrs().MTU}, PeerName: "eth0", PeerHardwareAddr: mac, PeerNamespace: netlink.NsFd(namespace),
	})
	if err == nil {
		disableIPv6(port)
		err = cmp.Or(pinBridgeMAC(master, portMAC), joinBridge(port, master, portMAC))
	}
	if err != nil {
		return fmt.Errorf("attach %s to bridge %s: %w", port, bridge, err)
	}
	return nil
}
