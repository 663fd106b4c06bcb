package cloudinit

import (
	"net/netip"
	"reflect"
	"slices"
	"strings"
)

// CloudInit is what a guest is told when it boots, in the words of the spec file.
type CloudInit struct {
	// User is made, may become root, and logs in by one of SSHKeys or by Password, which is
	// kept as a hash.
	User     string   `yaml:"user,omitempty" json:"user,omitempty" msgpack:"user,omitempty"`
	SSHKeys  []string `yaml:"ssh_keys,omitempty" json:"ssh_keys,omitempty" msgpack:"ssh_keys,omitempty"`
	Password string   `yaml:"password,omitempty" json:"password,omitempty" msgpack:"password,omitempty"`
	// IP has a word for each network card, in their order: addresses with their prefix,
	// separated by commas, or dhcp. Without any the image decides.
	IP      []string `yaml:"ip,omitempty" json:"ip,omitempty" msgpack:"ip,omitempty"`
	Gateway string   `yaml:"gateway,omitempty" json:"gateway,omitempty" msgpack:"gateway,omitempty"`
	DNS     []string `yaml:"dns,omitempty" json:"dns,omitempty" msgpack:"dns,omitempty"`
	// UserData is the user's own text for cloud-init. It stands before all of the above.
	UserData string `yaml:"user_data,omitempty" json:"user_data,omitempty" msgpack:"user_data,omitempty"`
	// Revision rises with every change: cloud-init does again what it does once a guest.
	Revision int `yaml:"revision,omitempty" json:"revision,omitempty" msgpack:"revision,omitempty"`
}

// Clone is a copy that shares nothing.
func (c *CloudInit) Clone() *CloudInit {
	if c == nil {
		return nil
	}
	clone := *c
	clone.SSHKeys, clone.IP, clone.DNS = slices.Clone(c.SSHKeys), slices.Clone(c.IP), slices.Clone(c.DNS)
	return &clone
}

// Defaults keeps no password as it was typed.
func (c *CloudInit) Defaults() *CloudInit {
	c = c.Clone()
	if c == nil {
		return nil
	}
	if c.Password != "" && !isHash(c.Password) {
		c.Password = Hash(c.Password, newSalt())
	}
	for i, key := range c.SSHKeys {
		c.SSHKeys[i] = strings.TrimSpace(key)
	}
	return c
}

// After is what takes the place of before: cloud-init is to hear of a change.
func (c *CloudInit) After(before *CloudInit) *CloudInit {
	if c == nil || before == nil {
		return c
	}
	c = c.Clone()
	if c.Revision = before.Revision; !reflect.DeepEqual(c, before) {
		c.Revision++
	}
	return c
}

// ForAnother is what another guest with the same disks is told. It is a new one to cloud-init, and
// the addresses stay with the first.
func (c *CloudInit) ForAnother() *CloudInit {
	if c = c.Clone(); c != nil {
		c.IP, c.Gateway, c.DNS, c.Revision = nil, "", nil, 0
	}
	return c
}

// WithoutCard is for a guest that loses its i-th card, and with it what only that one reaches.
func (c *CloudInit) WithoutCard(i int) *CloudInit {
	if c == nil || i >= len(c.IP) {
		return c
	}
	c = c.Clone()
	c.IP = slices.Delete(c.IP, i, i+1)
	var nets []netip.Prefix
	for i := range c.IP {
		for _, text := range c.addresses(i) {
			if net, err := netip.ParsePrefix(text); err == nil {
				nets = append(nets, net)
			}
		}
	}
	c.Gateway = strings.Join(slices.DeleteFunc(strings.Split(c.Gateway, ","), func(text string) bool {
		gateway, _ := netip.ParseAddr(text)
		return !slices.ContainsFunc(nets, reaching(gateway))
	}), ",")
	if len(nets) == 0 {
		c.DNS = nil
	}
	return c
}

// reaching says whether an address can have that gateway. One that is alone in its network, as hosters
// give them out, has it outside.
func reaching(gateway netip.Addr) func(netip.Prefix) bool {
	return func(net netip.Prefix) bool {
		return net.Addr() != gateway && net.Addr().BitLen() == gateway.BitLen() && (net.Contains(gateway) || net.IsSingleIP() || net.Addr().Is6() && gateway.IsLinkLocalUnicast())
	}
}

// addresses are those of card i.
func (c *CloudInit) addresses(i int) []string {
	if i >= len(c.IP) || c.IP[i] == "" {
		return nil
	}
	return strings.Split(c.IP[i], ",")
}

// Addresses are those that the guest is given, without their prefix.
func (c *CloudInit) Addresses() (list []string) {
	if c == nil {
		return nil
	}
	for i := range c.IP {
		for _, address := range c.addresses(i) {
			if address != DHCP {
				address, _, _ = strings.Cut(address, "/")
				list = append(list, address)
			}
		}
	}
	return list
}
