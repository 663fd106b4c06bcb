package network

import (
	"bytes"
	"errors"
	"flag"
	"fmt"
	"maps"
	"math/rand/v2"
	"net/netip"
	"slices"
	"testing"
	"time"

	"github.com/vishvananda/netlink"
	"golang.org/x/sys/unix"

	"vmctl/vm/specs"
)

// filterBench joins a guest's tap to another by redirects, because a bridge may drop or reassemble frames by itself. The kernel
// carries a frame all the way during the write.
type filterBench struct {
	testing.TB
	tap    string
	fds    [2]int // by the direction of what is written to them
	buffer [2048]byte
}

func newFilterBench(t testing.TB) *filterBench {
	enterNewNetns(t)
	b := &filterBench{TB: t, tap: specs.BridgeTapName(testUUID, 0)}
	names := [2]string{inbound: "wire", outbound: b.tap}
	for d, name := range names {
		b.must(withTap(name, false, func(fd int) (err error) {
			b.fds[d], err = unix.FcntlInt(uintptr(fd), unix.F_DUPFD_CLOEXEC, 0)
			return errors.Join(err, unix.SetNonblock(fd, true), unix.IoctlSetPointerInt(fd, unix.TUNSETVNETHDRSZ, DivertVnetHeaderSize))
		}))
		t.Cleanup(func() { _ = unix.Close(b.fds[d]) })
		disableIPv6(name)
		b.must(netlink.LinkSetUp(mustLink(t, name)))
	}
	for d, name := range names {
		b.must(attachProgramAt(mustLink(t, name), netlink.HANDLE_MIN_INGRESS, ratePriority, redirectProgram(mustLink(t, names[1-d]).Attrs().Index)))
	}
	return b
}

func (b *filterBench) must(err error) {
	b.Helper()
	if err != nil {
		b.Fatalf("%+v", err)
	}
}

func (b *filterBench) apply(rules NICRules) {
	b.Helper()
	b.must(rules.Apply(b.tap))
}

// carry returns what arrives of a frame, or nil.
func (b *filterBench) carry(d direction, frame []byte) []byte {
	clear(b.buffer[:DivertVnetHeaderSize])
	_, err := unix.Write(b.fds[d], append(b.buffer[:DivertVnetHeaderSize], frame...))
	if err != nil {
		b.Fatal(err)
	}

	n, err := unix.Read(b.fds[d.opposite()], b.buffer[:])
	if errors.Is(err, unix.EAGAIN) {
		return nil
	}
	if err != nil {
		b.Fatal(err)
	}
	return b.buffer[DivertVnetHeaderSize:n]
}

func (b *filterBench) expect(what string, p testPacket, arrives bool) {
	b.Helper()
	if got := b.carry(p.direction, p.frame()) != nil; got != arrives {
		b.Errorf("%s arrives: %v", what, got)
	}
}

func policyOf(rules ...string) specs.Policy {
	in, _ := specs.Spec{AllowIn: rules}.Firewall(0)
	return in
}

// generator draws from few values, so that packets meet rules and each other.
type generator struct {
	*rand.Rand
	sent []testPacket
}

func pick[T any](g *generator, values ...T) T { return values[g.IntN(len(values))] }

func (g *generator) oneIn(n int) bool { return g.IntN(n) == 0 }

func (g *generator) address(is4 bool) netip.Addr {
	if is4 {
		return netip.MustParseAddr(pick(g, "10.0.20.5", "10.0.20.127", "10.0.20.128", "10.0.21.0", "192.0.2.1", "224.0.0.22", "255.255.255.255"))
	}
	return netip.MustParseAddr(pick(g, "fd00::1", "fd00::2", "fd00:0:0:1::1", "fe80::1", "ff02::1", "ff0e::1", "a00:1405::")) // the last begins like 10.0.20.5
}

func (g *generator) port() uint16 {
	return pick[uint16](g, 0, 1, 53, 67, 68, 546, 547, 1023, 1024, 5431, 5432, 5433, 65535)
}

func (g *generator) policy() (policy specs.Policy) {
	policy.IsFiltered = !g.oneIn(3)
	count := pick(g, 0, 1, 2, 3, 6, specs.MaxRules)
	for range count {
		rule := specs.Rule{Protocol: pick(g, specs.TCP, specs.TCP, specs.UDP, specs.UDP, specs.ICMP, specs.AnyProtocol, unix.IPPROTO_GRE)}
		for (rule.Protocol == specs.TCP || rule.Protocol == specs.UDP) && len(rule.Ports) < 3 && !g.oneIn(4) {
			first := max(g.port(), 1)
			rule.Ports = append(rule.Ports, specs.Range{First: first, Last: max(first, pick(g, first, g.port()))})
		}
		for len(rule.Networks) < 3 && !g.oneIn(3) {
			address := g.address(g.oneIn(2))
			rule.Networks = append(rule.Networks, netip.PrefixFrom(address, min(pick(g, 0, 8, 24, 25, 63, 64, 127, 128), address.BitLen())).Masked())
		}
		if count == specs.MaxRules && len(policy.Rules) < 124 {
			rule.Protocol, rule.Ports = unix.IPPROTO_SCTP, nil // no packet has it, so the last rules of a long list matter
		}
		policy.Rules = append(policy.Rules, rule)
	}
	return policy
}

func (g *generator) rules() NICRules {
	return NICRules{
		VLAN: pick(g, 0, 0, 20), Trunk: pick(g, nil, specs.Ranges{{First: 20, Last: 20}, {First: 30, Last: 31}}), TrunkAll: g.oneIn(3),
		ServesDHCP: g.oneIn(2), GuardsClaims: g.oneIn(2), Reserved: []netip.Addr{g.address(true), g.address(false)},
		In: g.policy(), Out: g.policy(),
		MAC: testMAC, AllowedSourceIPs: pick(g, nil, nil, nil, []string{"10.0.20.5", "10.0.21.0", "192.0.2.1", "fd00::1", "fd00::2"}),
	}
}

func (g *generator) flow(is4 bool) testPacket {
	p := testPacket{
		direction: pick(g, inbound, outbound), guest: g.address(is4), peer: g.address(is4), guestPort: g.port(), peerPort: g.port(),
		protocol: pick(g, specs.TCP, specs.TCP, specs.UDP, specs.UDP, specs.ICMP, specs.ICMP, specs.ICMP, unix.IPPROTO_GRE, unix.IPPROTO_IGMP),
		flags:    pick[uint8](g, flagSYN, flagSYN, flagSYN|flagACK, flagACK, flagRST, flagSYN|flagRST, flagFIN, 0),
		icmpType: pick[uint8](g, 0, 8, 8, 3, 11, 5, 9, 13, 1, 2, 128, 128, 129, 130, 133, 134, 135, 136, 136, 137, 143),
		options:  pick(g, 0, 0, 1, 10),
		hops:     pick[uint8](g, 1, 64, 255, 255),
	}
	if p.protocol == specs.UDP && g.oneIn(2) {
		p.guestPort, p.peerPort = p.dhcpPorts()
		if g.oneIn(3) {
			p.guestPort, p.peerPort = p.peerPort, p.guestPort
		}
	}
	if g.oneIn(20) {
		p.toMAC = pick(g, stpMAC, lastControlMAC, pvstMAC, []byte{1, 0x80, 0xc2, 0, 0, 0x10})
	}
	for range pick(g, 0, 0, 0, 1, 2, 4) {
		p.extensions = append(p.extensions, pick[uint8](g, unix.IPPROTO_HOPOPTS, unix.IPPROTO_ROUTING, unix.IPPROTO_DSTOPTS))
	}
	return p
}

func (g *generator) packet(vlan int) testPacket {
	p := g.flow(g.oneIn(2))
	isNew := len(g.sent) == 0 || g.oneIn(2)
	if !isNew {
		p = pick(g, g.sent[max(0, len(g.sent)-20):]...)
	}

	switch {
	case !isNew && p.protocol == specs.TCP && g.oneIn(3):
		p.flags = pick[uint8](g, flagACK, flagACK, flagFIN|flagACK, flagRST)
	case !isNew && p.other == 0 && p.quoted == nil && !p.isFragment && !p.isCut && len(p.extensions) < 5 && g.oneIn(4):
		p = testPacket{direction: p.direction.opposite(), guest: p.guest, peer: p.peer, protocol: specs.ICMP, icmpType: 3, quoted: new(p)}
	case !isNew && p.isFragment && g.oneIn(2):
		p.offset = pick[uint16](g, 1, 2, 185)
	case !isNew:
		p.direction = p.direction.opposite()
		p.icmpType = map[uint8]uint8{8: 0, 128: 129}[p.icmpType]
		p.quoted = nil
		p.flags = pick(g, p.flags, flagACK)
	case g.oneIn(8):
		p.other, p.guest, p.peer = pick[uint16](g, unix.ETH_P_ARP, unix.ETH_P_ARP, unix.ETH_P_RARP, unix.ETH_P_LLDP), g.address(true), g.address(true)
	case p.isError():
		quoted := g.flow(p.guest.Is4())
		quoted.direction = p.direction.opposite()
		p.quoted = &quoted
	default:
		p.isFragment, p.id, p.isCut, p.target = g.oneIn(4), pick[uint16](g, 1, 2, 256), g.oneIn(15), g.address(false)
		p.extensions = append(p.extensions, slices.Repeat([]uint8{unix.IPPROTO_DSTOPTS}, pick(g, 0, 0, 0, 1, 2))...)
	}

	p.tags = nil
	if p.direction == inbound && vlan != 0 && !g.oneIn(8) {
		p.tags = []testTag{{unix.ETH_P_8021Q, uint16(vlan)}}
	}
	for len(p.tags) < 3 && g.oneIn(4) {
		kind := pick[uint16](g, unix.ETH_P_8021Q, unix.ETH_P_8021Q, unix.ETH_P_8021AD, unix.ETH_P_QINQ1)
		p.tags = append(p.tags, testTag{kind, pick[uint16](g, 0, 20, 29, 30, 31, 32)})
	}
	g.sent = append(g.sent, p)
	return p
}

var filterSeeds = flag.Uint64("filter.seeds", 20, "how many seeds TestFilterAgreesWithItsModel tries")

// Each seed changes its rules twice, so the flows and the counters must outlast that.
func TestFilterAgreesWithItsModel(t *testing.T) {
	for seed := range *filterSeeds {
		t.Run(fmt.Sprint("seed=", seed), func(t *testing.T) {
			b, g := newFilterBench(t), &generator{Rand: rand.New(rand.NewPCG(seed, 0))}
			model, drops := &filterModel{openers: map[modelFlow]direction{}, strays: map[modelFlow]direction{}}, Drops{}
			for range 3 {
				hadFirewall := model.hasFirewall()
				model.NICRules = g.rules()
				b.apply(model.NICRules)
				if !hadFirewall {
					model.flows, model.fragments = map[modelFlow]direction{}, map[modelFragment]bool{}
					model.transactions, model.neighbours = map[modelTransaction]bool{}, map[netip.Addr]bool{}
				}
				if !model.needsFilter() {
					clear(drops)
				}

				for range 500 {
					p := g.packet(model.VLAN)
					verdict, tags := model.judge(p)
					var want []byte
					arriving := p
					arriving.tags = tags
					if model.broadcasts {
						arriving.peer, arriving.toMAC = allOnes, bytes.Repeat([]byte{0xff}, 6)
					}
					if verdict == passes {
						want = arriving.frame()
					} else if verdict != isDiscarded {
						drops[verdict]++
					}
					if got := b.carry(p.direction, p.frame()); !bytes.Equal(got, want) {
						t.Fatalf("rules %+v\npacket %+v, quoting %+v\nthe model says %q\nsent    %x\narrived %x", model.NICRules, p, p.quoted, verdict, p.frame(), got)
					}
				}
				if !model.needsFilter() {
					clear(model.openers)
					clear(model.strays)
				}
				if got := TapDrops(b.tap); !maps.Equal(got, drops) {
					t.Fatalf("the kernel has counted %v, and the model %v", got, drops)
				}
			}
		})
	}
}

var (
	database = netip.MustParseAddr("10.0.20.5")
	camera   = netip.MustParseAddr("10.0.30.9")
	desk     = netip.MustParseAddr("10.0.20.7")
)

func TestNewNICIsWalledIn(t *testing.T) {
	b := newFilterBench(t)
	host6 := netip.MustParseAddr("fd00::1")
	b.apply(NICRules{GuardsClaims: true, Reserved: []netip.Addr{database, host6}})

	udp := testPacket{direction: outbound, guest: camera, peer: desk, protocol: specs.UDP, guestPort: 68, peerPort: 67}
	b.expect("a DHCP request", udp, true)
	udp.guest = database
	b.expect("a routed packet from a reserved address", udp, true)
	udp.guestPort, udp.peerPort = 67, 68
	b.expect("a DHCP offer", udp, false)
	b.expect("its own ARP reply", testPacket{direction: outbound, other: unix.ETH_P_ARP, guest: camera, peer: desk}, true)
	b.expect("another's ARP reply", testPacket{direction: outbound, other: unix.ETH_P_ARP, guest: database, peer: desk}, false)

	icmp := testPacket{direction: outbound, guest: host6.Next(), peer: host6, protocol: specs.ICMP, icmpType: 136, target: host6}
	b.expect("another's neighbour advertisement", icmp, false)
	icmp.icmpType, icmp.extensions = 134, []uint8{unix.IPPROTO_DSTOPTS}
	b.expect("a router advertisement behind an extension header", icmp, false)

	for _, d := range []direction{inbound, outbound} {
		b.expect("a tagged frame", testPacket{direction: d, other: unix.ETH_P_LLDP, tags: []testTag{{unix.ETH_P_8021Q, 30}}}, false)
	}
	snap := testPacket{direction: outbound, other: 36}.frame()
	copy(snap[headerEthernet:], []byte{0xaa, 0xaa, 3, 0, 0, 0, 8, 6})
	if b.carry(outbound, snap) != nil {
		t.Error("ARP in a SNAP frame arrives")
	}

	want := Drops{DropDHCPServer: 2, DropClaim: 2, DropVLAN: 1, DropMalformed: 1}
	if got := TapDrops(b.tap); !maps.Equal(got, want) {
		t.Errorf("counted %v, want %v", got, want)
	}
}

// The receiver cuts off the padding, and takes the last extension header from the next fragment, where it may announce TCP.
func TestPaddingCannotPoseAsAnExtensionHeader(t *testing.T) {
	const unit, atLength = 8, headerEthernet + 4
	b := newFilterBench(t)
	b.apply(NICRules{In: policyOf("gre")})

	p := testPacket{guest: netip.MustParseAddr("fd00::1"), peer: netip.MustParseAddr("fd00::2"), protocol: unix.IPPROTO_DSTOPTS, isFragment: true}
	options := func(next byte) []byte { return []byte{next, 0, 0, 0, 0, 0, 0, 0} }
	frame := slices.Concat(p.frame()[:headerEthernet+headerIPv6+unit], options(unix.IPPROTO_DSTOPTS), options(unix.IPPROTO_GRE))

	for _, d := range []direction{inbound, outbound} {
		copy(frame[atLength:], be16(3*unit))
		if b.carry(d, frame) == nil {
			t.Errorf("direction %d: a first fragment with all its headers is dropped", d)
		}

		copy(frame[atLength:], be16(2*unit))
		if b.carry(d, frame) != nil {
			t.Errorf("direction %d: a first fragment whose last header is padding arrives", d)
		}
	}
}

func TestConnectionWithARuleIsLearnedAgain(t *testing.T) {
	b := newFilterBench(t)
	b.apply(NICRules{In: policyOf("tcp:5432@10.0.20.0/24"), Out: policyOf("none")})

	p := testPacket{guest: database, peer: desk, protocol: specs.TCP, guestPort: 5432, peerPort: 40000, flags: flagACK}
	b.expect("a query", p, true)
	p.direction = outbound
	b.expect("its answer", p, true)

	tooBig := testPacket{guest: database, peer: camera, protocol: specs.ICMP, icmpType: 3, quoted: &p}
	b.expect("a router's error about the answer", tooBig, true)
	p.flags = flagSYN
	b.expect("a connection from the database", p, false)
	p.direction, p.peer = inbound, camera
	b.expect("a connection from the camera", p, false)
}

// replaceFilter gives the tap an empty filter, like that of another host.
func (b *filterBench) replaceFilter(rules NICRules) {
	b.apply(Unfiltered)
	b.apply(rules)
}

func TestConnectionsMoveWithTheGuest(t *testing.T) {
	b := newFilterBench(t)
	segment := func(d direction, port int, flags uint8) testPacket {
		p := testPacket{direction: d, guest: database, peer: camera, protocol: specs.TCP, guestPort: uint16(port), peerPort: 80, flags: flags}
		if port%2 == 0 {
			p.guest, p.peer = netip.MustParseAddr("fd00::1"), netip.MustParseAddr("fd00::2")
		}
		return p
	}
	open := func(d direction, port int) {
		b.expect("a SYN", segment(d, port, flagSYN), true)
		b.expect("its answer", segment(d.opposite(), port, flagSYN|flagACK), true)
		b.expect("the end of the handshake", segment(d, port, flagACK), true)
	}
	const session, opening, first, count = 22, 23, 1000, 3000

	b.apply(NICRules{})
	tracker := NewConnTracker(ConnTrackerConfig{Taps: []string{"", b.tap}})
	open(inbound, session)
	for port := first; port < first+count; port++ {
		open(outbound, port)
		if port%1000 == 0 {
			tracker.EncodedConnections()
		}
	}
	for port := first + count; port < 30000; port++ { // these come and go
		open(outbound, port)
		b.carry(outbound, segment(outbound, port, flagFIN|flagACK).frame())
		b.carry(inbound, segment(inbound, port, flagFIN|flagACK).frame())
		b.expect("the last ACK", segment(outbound, port, flagACK), true)
	}
	b.expect("a last SYN", segment(outbound, opening, flagSYN), true)
	list := tracker.EncodedConnections()
	if len(list) > maxListSize || len(tracker.EncodedConnections()) != len(list) {
		t.Errorf("the list has %d bytes, and then %d", len(list), len(tracker.EncodedConnections()))
	}

	b.replaceFilter(NICRules{In: policyOf("none")})
	b.expect("a reply before the list has arrived", segment(inbound, first, flagACK), false)
	b.must(AdoptConnections([]string{"", b.tap}, list))
	for port := first; port < first+count && !t.Failed(); port++ {
		b.expect("data for an idle connection of the guest", segment(inbound, port, flagACK), true)
	}
	b.expect("the answer to the last SYN", segment(inbound, opening, flagSYN|flagACK), true)
	b.expect("the guest's data in a forbidden session", segment(outbound, session, flagACK), true)
	b.expect("the peer's data in that session", segment(inbound, session, flagACK), false)
}

func TestConnectionsOutlastTheRemovalOfTheFilter(t *testing.T) {
	b := newFilterBench(t)
	rules := NICRules{In: policyOf("none")}
	b.apply(rules)
	p := testPacket{direction: outbound, guest: database, peer: desk, protocol: specs.TCP, guestPort: 40000, peerPort: 80, flags: flagSYN}
	b.expect("a SYN", p, true)

	ingress, egress, err := listFilters(mustLink(t, b.tap))
	b.must(errors.Join(err, netlink.FilterDel(ingress[rulesHandle]), netlink.FilterDel(egress[rulesHandle])))
	_, err = rules.Repair(b.tap)
	b.must(err)

	p.direction, p.flags = inbound, flagSYN|flagACK
	b.expect("its answer", p, true)
	p.peerPort++
	b.expect("another segment", p, false)
}

func TestTightenedRulesBlockOpenConnections(t *testing.T) {
	for _, d := range []direction{inbound, outbound} {
		for _, before := range []specs.Policy{{}, policyOf("tcp")} {
			t.Run(fmt.Sprint(d, before), func(t *testing.T) {
				b := newFilterBench(t)
				apply := func(policy specs.Policy) {
					var policies [2]specs.Policy
					policies[d] = policy
					b.apply(NICRules{In: policies[inbound], Out: policies[outbound]})
				}
				segment := func(way direction, port uint16, flags uint8) testPacket {
					return testPacket{direction: way, guest: database, peer: camera, protocol: specs.TCP, guestPort: port, peerPort: port, flags: flags}
				}

				apply(before)
				b.expect("a SYN", segment(d, 22, flagSYN), true)
				b.expect("another SYN", segment(d, 80, flagSYN), true)
				b.expect("a SYN in the free direction", segment(d.opposite(), 443, flagSYN), true)

				apply(policyOf("tcp:80"))
				b.expect("data of the forbidden connection", segment(d, 22, flagACK), false)
				b.expect("data of the allowed one", segment(d, 80, flagACK), true)
				b.expect("a reply", segment(d, 443, flagACK), true)
			})
		}
	}
}

func TestOnlyRepliesPassAClosedDirection(t *testing.T) {
	for _, closed := range []direction{inbound, outbound} {
		t.Run(fmt.Sprint(closed), func(t *testing.T) {
			b := newFilterBench(t)
			var policies [2]specs.Policy
			policies[closed] = policyOf("none")
			b.apply(NICRules{In: policies[inbound], Out: policies[outbound]})
			packet := func(d direction, protocol specs.Protocol, flags uint8) testPacket {
				return testPacket{direction: d, guest: database, peer: camera, protocol: protocol, guestPort: 5432, peerPort: 80, flags: flags}
			}
			errorAbout := func(p testPacket) testPacket {
				return testPacket{direction: closed, guest: database, peer: camera, protocol: specs.ICMP, icmpType: 3, quoted: &p}
			}
			free := closed.opposite()

			for _, flags := range []uint8{flagACK, flagSYN | flagACK, flagFIN | flagACK, flagRST} {
				b.expect(fmt.Sprint("a forged segment with the flags ", flags), packet(closed, specs.TCP, flags), false)
			}
			for _, protocol := range []specs.Protocol{specs.TCP, specs.UDP, unix.IPPROTO_GRE} {
				b.expect("an error about a packet that was never sent", errorAbout(packet(free, protocol, flagACK)), false)
				b.expect("that packet", packet(free, protocol, flagACK), true)
				b.expect("an error about it", errorAbout(packet(free, protocol, flagACK)), true)
			}

			b.expect("data for a connection that nobody has seen open", packet(closed, specs.TCP, flagACK), false)
			b.expect("its reset", packet(closed, specs.TCP, flagRST), true)
		})
	}
}

func TestRemovedRuleEndsItsUDPFlow(t *testing.T) {
	b := newFilterBench(t)
	b.apply(NICRules{In: policyOf("udp:53")})
	request := testPacket{guest: database, peer: camera, protocol: specs.UDP, guestPort: 53, peerPort: 40000}
	reply := request
	reply.direction = outbound
	b.expect("a request", request, true)

	b.apply(NICRules{In: policyOf("none")})
	b.expect("its reply", reply, true)
	b.expect("the next request", request, false)
}

func TestLongestRulesAreLoaded(t *testing.T) {
	b := newFilterBench(t)
	policy := specs.Policy{IsFiltered: true}
	for i := range specs.MaxRules {
		rule := specs.Rule{Protocol: specs.TCP}
		for j := range specs.MaxRuleItems {
			first := uint16(i*500 + j*31 + 1)
			rule.Ports = append(rule.Ports, specs.Range{First: first, Last: first + 29})
			rule.Networks = append(rule.Networks, netip.MustParsePrefix(fmt.Sprintf("fd00:%x:%x::1/128", i, j)))
		}
		policy.Rules = append(policy.Rules, rule)
	}
	rules := NICRules{MAC: testMAC, AllowedSourceIPs: slices.Repeat([]string{"fd00::5"}, 16), In: policy, Out: policy}
	for vlan := uint16(2); vlan <= 4094; vlan += 2 {
		rules.Trunk = append(rules.Trunk, specs.Range{First: vlan, Last: vlan})
	}
	b.apply(rules)

	p := testPacket{guest: netip.MustParseAddr("fd00::5"), peer: netip.MustParseAddr("fd00:7f:f::1"), protocol: specs.TCP, guestPort: 63501, flags: flagSYN}
	p.tags = []testTag{{unix.ETH_P_8021Q, 4094}}
	b.expect("a packet of the last rule", p, true)
	p.guestPort = 1
	b.expect("a packet with the port of the first rule", p, false)
}

// BenchmarkFilter sends a segment to the guest and one back. Only the last rule allows them.
func BenchmarkFilter(t *testing.B) {
	var texts []string
	for i := range 49 {
		texts = append(texts, fmt.Sprintf("tcp:%d@10.1.%d.0/24", 1000+7*i, i))
	}
	fifty := policyOf(append(texts, "tcp:5432@10.0.20.0/24")...)
	guarded := NICRules{MAC: testMAC, SourceMACFilter: specs.FilterMAC, GuardsClaims: true}
	walled := guarded
	walled.In, walled.Out = fifty, fifty

	for i, rules := range []NICRules{Unfiltered, guarded, walled} {
		t.Run([]string{"no filter", "no rules", "50 rules"}[i], func(t *testing.B) {
			b := newFilterBench(t)
			begun := b.cpuTime()
			b.apply(rules)
			p := testPacket{guest: database, peer: desk, protocol: specs.TCP, guestPort: 5432, peerPort: 40000, flags: flagACK}
			query := p.frame()
			p.direction = outbound
			answer := p.frame()

			installed := b.cpuTime()
			for t.Loop() {
				if b.carry(inbound, query) == nil || b.carry(outbound, answer) == nil {
					t.Fatal("a segment was dropped")
				}
			}
			t.ReportMetric(float64(b.cpuTime()-installed)/float64(t.N), "cpu-ns/op")
			t.ReportMetric((installed-begun).Seconds()*1000, "install-cpu-ms")
		})
	}
}

// cpuTime is that of the bench's thread, which other load on the machine hardly changes.
func (b *filterBench) cpuTime() time.Duration {
	var now unix.Timespec
	b.must(unix.ClockGettime(unix.CLOCK_THREAD_CPUTIME_ID, &now))
	return time.Duration(now.Nano())
}
