package specs

import (
	"bytes"
	"cmp"
	"crypto/sha256"
	"errors"
	"fmt"
	"net"
	"net/netip"
	"regexp"
	"slices"
	"strconv"
	"strings"

	"vmctl/vm/cloudinit"
)

// NIC is a virtual network interface.
type NIC struct {
	Type   string `yaml:"type,omitempty" json:"type,omitempty" msgpack:"type,omitempty"`
	Bridge string `yaml:"bridge,omitempty" json:"bridge,omitempty" msgpack:"bridge,omitempty"`
	Tap    string `yaml:"tap,omitempty" json:"tap,omitempty" msgpack:"tap,omitempty"`
	MAC    string `yaml:"mac,omitempty" json:"mac,omitempty" msgpack:"mac,omitempty"`
	// Forward lists the host ports that are forwarded to a guest with user networking, as
	// "tcp:127.0.0.1:8080:80".
	Forward []string `yaml:"forward,omitempty" json:"forward,omitempty" msgpack:"forward,omitempty"`
	// Model is the emulated device. Empty means virtio.
	Model string `yaml:"model,omitempty" json:"model,omitempty" msgpack:"model,omitempty"`
	// Network names a private network between guests. vmctl creates its Bridge.
	Network string `yaml:"network,omitempty" json:"network,omitempty" msgpack:"network,omitempty"`
	// VLAN, Filter and IP restrict the NIC's traffic; vm/network enforces them.
	VLAN   int      `yaml:"vlan,omitempty" json:"vlan,omitempty" msgpack:"vlan,omitempty"`
	Filter string   `yaml:"filter,omitempty" json:"filter,omitempty" msgpack:"filter,omitempty"`
	IP     []string `yaml:"ip,omitempty" json:"ip,omitempty" msgpack:"ip,omitempty"`
	// Trunk lists the VLANs that pass with their tags; VLAN is then the native VLAN. It and the next three are the NIC's
	// permissions; see nic_options.go.
	Trunk      string `yaml:"trunk,omitempty" json:"trunk,omitempty" msgpack:"trunk,omitempty"`
	DHCPServer *bool  `yaml:"dhcp_server,omitempty" json:"dhcp_server,omitempty" msgpack:"dhcp_server,omitempty"`
	AnyAddress *bool  `yaml:"any_address,omitempty" json:"any_address,omitempty" msgpack:"any_address,omitempty"`
	HostAccess *bool  `yaml:"host_access,omitempty" json:"host_access,omitempty" msgpack:"host_access,omitempty"`
	// Removable and Slot have the same meaning as in Disk.
	Removable bool `yaml:"removable,omitempty" json:"removable,omitempty" msgpack:"removable,omitempty"`
	Slot      int  `yaml:"slot,omitempty" json:"slot,omitempty" msgpack:"slot,omitempty"`
}

// Values of NIC.Type.
const (
	NICUser   = "user"
	NICBridge = "bridge"
	NICTap    = "tap"
)

// Values of NIC.Filter. Empty means FilterOff.
const (
	FilterMAC = "mac"
	FilterOff = "off"
)

// The names of the host's interfaces that vmctl creates for NICs start with these prefixes.
const (
	TapPrefix           = "vmc"
	PrivateBridgePrefix = "vmn-"
)

const maxFilterAddresses = 16

var (
	interfaceNamePattern = regexp.MustCompile(`^[A-Za-z0-9][A-Za-z0-9_.-]{0,14}$`)
	networkNamePattern   = regexp.MustCompile(`^[a-z0-9][a-z0-9-]{0,10}$`)
)

// BridgeTapName returns the name of the tap of a NIC on a bridge. It has at most 14 characters; the
// kernel allows 15.
func BridgeTapName(guestUUID string, slotNumber int) string {
	return TapPrefix + guestUUID[:min(8, len(guestUUID))] + "n" + strconv.Itoa(slotNumber)
}

// PrivateBridgeName returns the bridge name of a private (guest-only) network.
func PrivateBridgeName(networkName string) string { return PrivateBridgePrefix + networkName }

// inferType returns the NIC type implied by the other fields.
func (n NIC) inferType() string {
	switch {
	case n.Bridge != "":
		return NICBridge
	case n.Tap != "":
		return NICTap
	}
	return NICUser
}

// deriveMAC returns an address in QEMU's range for the i-th NIC of a guest. It is derived from the
// guest's UUID, so all hosts compute the same address.
func deriveMAC(id string, i int) string {
	sum := sha256.Sum256([]byte(id + "/" + strconv.Itoa(i)))
	return fmt.Sprintf("52:54:00:%02x:%02x:%02x", sum[0], sum[1], sum[2])
}

// Bridges returns the host bridges to which the guest's NICs are attached.
func (s Spec) Bridges() (bridges []string) {
	for _, nic := range s.NICs {
		if nic.Type == NICBridge {
			bridges = append(bridges, nic.Bridge)
		}
	}
	return bridges
}

// FindNIC returns the index of the NIC with a MAC address or a number, or -1.
func (s Spec) FindNIC(macOrIndex string) int {
	i, err := strconv.Atoi(macOrIndex)
	if err == nil && i >= 0 && i < len(s.NICs) {
		return i
	}
	return slices.IndexFunc(s.NICs, func(n NIC) bool { return n.MAC != "" && strings.EqualFold(n.MAC, macOrIndex) })
}

// TapName returns the tap device of a NIC: a generated name for a bridge NIC, the user's tap
// for a tap NIC, and "" for user networking.
func (s Spec) TapName(nicIndex int) string {
	switch n := s.NICs[nicIndex]; n.Type {
	case NICBridge:
		return BridgeTapName(s.UUID, s.NICSlotNumber(nicIndex))
	case NICTap:
		return n.Tap
	}
	return ""
}

func (s Spec) checkNICs(f *Problems) {
	if len(s.NICs) > MaxNICs {
		f.Add("%d nics: at most %d", len(s.NICs), MaxNICs)
	}
	macs, taps, ports := map[string]bool{}, map[string]bool{}, map[string]bool{}
	for i, n := range s.NICs {
		mac, err := net.ParseMAC(n.MAC)
		switch {
		case err != nil || len(mac) != 6 || mac.String() != strings.ToLower(n.MAC):
			f.addOfNIC(i, "nics.mac", "mac %q is not of the form 52:54:00:12:34:56", n.MAC)
		case mac[0]&1 != 0 || bytes.Equal(mac, make([]byte, 6)):
			f.addOfNIC(i, "nics.mac", "mac %q is not a valid unicast address; use one such as 52:54:00:12:34:56", n.MAC)
		case macs[mac.String()]:
			f.addOfNIC(i, "nics.mac", "another nic already uses mac %q", n.MAC)
		default:
			macs[mac.String()] = true
		}
		n.check(f, i)
		if n.Tap != "" && taps[n.Tap] {
			f.addOfNIC(i, "nics", "another nic already uses tap %q", n.Tap)
		}
		taps[n.Tap] = true
		for _, text := range n.Forward {
			port, err := ParsePortForward(text)
			if err != nil {
				f.addOfNIC(i, "nics", "%v", err)
				continue
			}
			host := fmt.Sprintf("%s %v", port.Protocol, port.Host)
			if ports[host] {
				f.addOfNIC(i, "nics", "forward %q: this host port is forwarded twice", text)
			}
			ports[host] = true
		}
	}
}

func (n NIC) check(f *Problems, i int) {
	if err := cmp.Or(n.checkPrivateNetwork(), n.checkTrafficRules(), n.checkPermissions()); err != nil {
		f.addOfNIC(i, "nics", "%v", err)
		return
	}
	needs := map[string]bool{"bridge": n.Type == NICBridge, "tap": n.Type == NICTap}
	switch n.Type {
	case NICUser, NICBridge, NICTap:
	default:
		f.addOfNIC(i, "nics", "type %q: use user, bridge or tap", n.Type)
		return
	}
	for _, link := range []struct{ field, name string }{{"bridge", n.Bridge}, {"tap", n.Tap}} {
		switch {
		case needs[link.field] && link.name == "":
			f.addOfNIC(i, "nics", "type %s needs %s: the name of an interface of the host", n.Type, link.field)
		case !needs[link.field] && link.name != "":
			f.addOfNIC(i, "nics", "type %s takes no %s", n.Type, link.field)
		case link.name != "" && !interfaceNamePattern.MatchString(link.name):
			f.addOfNIC(i, "nics", "%s %q is not the name of an interface", link.field, link.name)
		}
	}
	if len(n.Forward) > 0 && n.Type != NICUser {
		f.addOfNIC(i, "nics", "forward is for type user; on a %s the guest has its own address", n.Type)
	}
}

func (n NIC) checkPrivateNetwork() error {
	switch owner, isPrivate := strings.CutPrefix(n.Bridge, PrivateBridgePrefix); {
	case n.Network == "" && isPrivate:
		return fmt.Errorf("bridge %s belongs to a private network: use network=%s", n.Bridge, owner)
	case n.Network != "" && !networkNamePattern.MatchString(n.Network):
		return fmt.Errorf("network %q: use 1 to 11 of a-z, 0-9 and '-'", n.Network)
	case n.Network != "" && n.Bridge != PrivateBridgeName(n.Network):
		return errors.New("give a bridge or a network, not both")
	}
	return nil
}

func (n NIC) checkTrafficRules() error {
	switch {
	case n.Filter != "" && n.Filter != FilterMAC && n.Filter != FilterOff:
		return fmt.Errorf("filter %q: use mac or off", n.Filter)
	case n.VLAN < 0 || n.VLAN > maxVLAN:
		return fmt.Errorf("vlan %d: use 1 to 4094", n.VLAN)
	case len(n.IP) > maxFilterAddresses:
		return fmt.Errorf("ip is given %d times: use at most %d", len(n.IP), maxFilterAddresses)
	case n.Type != NICBridge && (n.Filter == FilterMAC || len(n.IP) > 0 || n.VLAN != 0):
		return errors.New("vlan, filter and ip require a NIC on a bridge or a network")
	}
	_, err := ParseIPFilter(n.IP)
	return err
}

// ParseIPFilter returns the source addresses that the entries of NIC.IP allow.
func ParseIPFilter(entries []string) (allowed []netip.Prefix, err error) {
	for _, text := range entries {
		first, _, network := strings.Cut(text, "/")
		addr, err := netip.ParseAddr(first)
		prefix := netip.PrefixFrom(addr, addr.BitLen())
		if err == nil && network {
			var parsed netip.Prefix
			if parsed, err = netip.ParsePrefix(text); parsed.Masked() == parsed { // 10.0.0.5/24 means a single address
				prefix = parsed
			}
		}
		if err != nil {
			return nil, fmt.Errorf("ip %q: use an address such as 10.0.0.5, or a network such as 10.0.1.0/24", text)
		}
		allowed = append(allowed, prefix)
	}
	return allowed, nil
}

// WithExplicitNICFilters states the permissions of each NIC, and sets Filter to "off" on the unfiltered bridge NICs of a guest
// with hotplug. Without that, a new guest created from the spec would get the defaults.
func WithExplicitNICFilters(s Spec) Spec {
	s = s.WithExplicitPermissions()
	for i, n := range s.NICs {
		if s.HasHotplug() && n.Type == NICBridge && n.Filter == "" && len(n.IP) == 0 {
			s.NICs[i].Filter = FilterOff
		}
	}
	return s
}

// dhcpWarnings warns about each NIC that changes from a static address to DHCP while its ip= filter lists only single addresses.
func (s Spec) dhcpWarnings(old Spec) (warnings []string) {
	for i, nic := range s.NICs {
		changesToDHCP := len(s.staticAddresses(i)) == 0 && len(old.staticAddresses(i)) > 0
		if changesToDHCP && len(nic.IP) > 0 && !slices.ContainsFunc(nic.IP, isNetwork) {
			warnings = append(warnings, fmt.Sprintf("nic %d of %s has the filter ip=%s, which blocks any other address from DHCP: "+
				"the guest will lose its network; remove the filter with `vmctl vm nic set %[2]s %[1]d ip=none`", i, s.Name, strings.Join(nic.IP, ",ip=")))
		}
	}
	return warnings
}

func (s Spec) staticAddresses(nic int) []string {
	if s.CloudInit == nil || nic >= len(s.CloudInit.IP) {
		return nil
	}
	return (&cloudinit.CloudInit{IP: s.CloudInit.IP[nic : nic+1]}).StaticAddresses()
}

func isNetwork(entry string) bool {
	network, err := netip.ParsePrefix(entry)
	return err == nil && !network.IsSingleIP()
}

// PortForward forwards a host port to a guest with user networking.
type PortForward struct {
	Protocol string         // tcp or udp
	Host     netip.AddrPort // IPv4 listen address on the host
	Guest    uint16         // port in the guest
}

// ParsePortForward parses "tcp:127.0.0.1:8080:80": protocol, host address, host port and guest
// port.
func ParsePortForward(text string) (PortForward, error) {
	bad := func(why string) (PortForward, error) {
		return PortForward{}, fmt.Errorf("forward %q: %s; write tcp:127.0.0.1:8080:80", text, why)
	}
	parts := strings.Split(text, ":")
	if len(parts) != 4 {
		return bad("four parts are needed")
	}
	if parts[0] != "tcp" && parts[0] != "udp" {
		return bad("the protocol is tcp or udp")
	}
	address, err := netip.ParseAddr(parts[1])
	if err != nil || !address.Is4() {
		return bad("the host's address is not an IPv4 address (0.0.0.0 is all)")
	}
	host, errHost := strconv.ParseUint(parts[2], 10, 16)
	guest, errGuest := strconv.ParseUint(parts[3], 10, 16)
	if errHost != nil || errGuest != nil || host == 0 || guest == 0 {
		return bad("a port is 1 to 65535")
	}
	return PortForward{parts[0], netip.AddrPortFrom(address, uint16(host)), uint16(guest)}, nil
}

// SharedForward returns a port forward of s whose host port other forwards too, or "".
func (s Spec) SharedForward(other Spec) string {
	for _, text := range s.forwards() {
		mine, _ := ParsePortForward(text)
		for _, otherText := range other.forwards() {
			theirs, err := ParsePortForward(otherText)
			a, b := mine.Host.Addr(), theirs.Host.Addr()
			if err == nil && mine.Protocol == theirs.Protocol && mine.Host.Port() == theirs.Host.Port() && (a == b || a.IsUnspecified() || b.IsUnspecified()) {
				return text
			}
		}
	}
	return ""
}

func (s Spec) forwards() (all []string) {
	for _, nic := range s.NICs {
		all = append(all, nic.Forward...)
	}
	return all
}

// SSHEndpoint returns the HOST:PORT of the guest's SSH server, or "". A forwarded port counts only on the owner.
func (s Spec) SSHEndpoint(guestAddresses []string, onOwner bool) string {
	for _, n := range s.NICs {
		for _, text := range n.Forward {
			if f, err := ParsePortForward(text); err == nil && f.Protocol == "tcp" && f.Guest == 22 && onOwner {
				return strings.Replace(f.Host.String(), "0.0.0.0", "127.0.0.1", 1)
			}
		}
	}
	if len(guestAddresses) == 0 {
		return ""
	}
	return net.JoinHostPort(guestAddresses[0], "22")
}
