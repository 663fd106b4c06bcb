package cloudinit

import (
	"cmp"
	"crypto/rand"
	"crypto/sha512"
	"fmt"
	"hash/crc32"
	"net/netip"
	"reflect"
	"regexp"
	"slices"
	"strings"

	"github.com/go-crypt/x/crypt"
)

// CloudInit is the cloud_init section of a guest's spec.
type CloudInit struct {
	// User is the account to create. It may become root, and logs in with one of SSHKeys or with
	// Password, which is stored as a hash.
	User     string   `yaml:"user,omitempty" json:"user,omitempty" msgpack:"user,omitempty"`
	SSHKeys  []string `yaml:"ssh_keys,omitempty" json:"ssh_keys,omitempty" msgpack:"ssh_keys,omitempty"`
	Password string   `yaml:"password,omitempty" json:"password,omitempty" msgpack:"password,omitempty"`
	// IP has one entry per NIC, in order: comma-separated addresses with prefix lengths, or "dhcp".
	// If IP is empty, the image's default applies.
	IP      []string `yaml:"ip,omitempty" json:"ip,omitempty" msgpack:"ip,omitempty"`
	Gateway string   `yaml:"gateway,omitempty" json:"gateway,omitempty" msgpack:"gateway,omitempty"`
	DNS     []string `yaml:"dns,omitempty" json:"dns,omitempty" msgpack:"dns,omitempty"`
	// UserData is the user's own cloud-init user data. It takes precedence over the fields above.
	UserData string `yaml:"user_data,omitempty" json:"user_data,omitempty" msgpack:"user_data,omitempty"`
	// NetworkConfig is the user's own network configuration, in cloud-init's version 1 or 2, instead of IP, Gateway and DNS.
	NetworkConfig string `yaml:"network_config,omitempty" json:"network_config,omitempty" msgpack:"network_config,omitempty"`
	// Revision increases with every change. It is part of the instance ID, so cloud-init reruns its
	// once-per-instance steps.
	Revision int `yaml:"revision,omitempty" json:"revision,omitempty" msgpack:"revision,omitempty"`
	// Cloned makes cloud-init replace the machine ID that the disk has inherited.
	Cloned bool `yaml:"cloned,omitempty" json:"cloned,omitempty" msgpack:"cloned,omitempty"`
}

// Clone returns a deep copy.
func (c *CloudInit) Clone() *CloudInit {
	if c == nil {
		return nil
	}
	clone := *c
	clone.SSHKeys, clone.IP, clone.DNS = slices.Clone(c.SSHKeys), slices.Clone(c.IP), slices.Clone(c.DNS)
	return &clone
}

// Normalized returns a copy with a plain-text password hashed and the SSH keys trimmed.
func (c *CloudInit) Normalized() *CloudInit {
	c = c.Clone()
	if c == nil {
		return nil
	}
	if c.Password != "" && !isHash(c.Password) {
		c.Password = hashPassword(c.Password, newSalt())
	}
	for i, key := range c.SSHKeys {
		c.SSHKeys[i] = strings.TrimSpace(key)
	}
	return c
}

// WithRevisionBumpedIfChanged returns a copy of c with the revision of previous, plus one if any
// setting differs. The new revision makes cloud-init apply the change.
func (c *CloudInit) WithRevisionBumpedIfChanged(previous *CloudInit) *CloudInit {
	if c == nil {
		return nil
	}
	c = c.Clone()
	if previous == nil { // the disks may have seen revisions that the spec has forgotten
		c.Revision = 0
		c.Revision = int(crc32.ChecksumIEEE(fmt.Append(nil, *c))>>8) + 1
		return c
	}
	if c.Revision = previous.Revision; !reflect.DeepEqual(c, previous) {
		c.Revision++
	}
	return c
}

// ForClonedGuest returns the configuration for a guest that is cloned from this one: without
// addresses, gateway, DNS servers and revision. cloud-init sees a new instance, and the addresses
// stay with the original guest.
func (c *CloudInit) ForClonedGuest() *CloudInit {
	if c = c.Clone(); c != nil {
		c.IP, c.Gateway, c.DNS, c.NetworkConfig, c.Revision, c.Cloned = nil, "", nil, "", 0, true
		c.UserData = withoutIdentity(c.UserData)
	}
	return c
}

// WithoutNIC returns the configuration after a NIC is removed, without the gateways and DNS servers
// that only that NIC could reach.
func (c *CloudInit) WithoutNIC(nicIndex int) *CloudInit {
	if c == nil || nicIndex >= len(c.IP) {
		return c
	}
	c = c.Clone()
	c.IP = slices.Delete(c.IP, nicIndex, nicIndex+1)
	return c.dropUnreachable()
}

// ForCloneAt is like ForClonedGuest for a clone with its own addresses. Without gateway or dns, the clone inherits
// those that it can reach.
func (c *CloudInit) ForCloneAt(ip []string, gateway string, dns []string) *CloudInit {
	c = cmp.Or(c.Clone(), new(CloudInit))
	c.IP, c.NetworkConfig, c.Revision, c.Cloned = ip, "", 0, true
	c.UserData = withoutIdentity(c.UserData)
	if c.Gateway = cmp.Or(gateway, c.dropUnreachable().Gateway); len(dns) > 0 {
		c.DNS = dns
	}
	return c
}

// WithPasswordHashOf keeps the hash of previous if c has the same password in plain text. A new salt would count
// as a change, and make cloud-init run again.
func (c *CloudInit) WithPasswordHashOf(previous *CloudInit) *CloudInit {
	if c == nil || previous == nil || c.Password == "" || isHash(c.Password) {
		return c
	}
	if parts := strings.Split(previous.Password, "$"); len(parts) == 4 && parts[2] != "" && hashPassword(c.Password, parts[2]) == previous.Password {
		c = c.Clone()
		c.Password = previous.Password
	}
	return c
}

// ForNICs returns the configuration for an edited list of NICs. predecessors has the former index of each, or -1.
func (c *CloudInit) ForNICs(predecessors []int) *CloudInit {
	if c == nil {
		return nil
	}
	edited := c.Clone()
	edited.IP = nil
	for i, former := range predecessors {
		if former >= 0 && former < len(c.IP) {
			edited.IP = append(append(edited.IP, make([]string, i-len(edited.IP))...), c.IP[former])
		}
	}
	if slices.Equal(edited.IP, c.IP) {
		return c
	}
	return edited.dropUnreachable()
}

// AddressesByNIC returns IP. c may be nil.
func (c *CloudInit) AddressesByNIC() []string {
	if c == nil {
		return nil
	}
	return c.IP
}

// WithAddressesOf returns c with the addresses that NIC j has in former for NIC i, and with the gateways and DNS servers that they need.
func (c *CloudInit) WithAddressesOf(i int, former *CloudInit, j int) *CloudInit {
	if c == nil || former == nil || former.addresses(j) == nil {
		return c
	}
	edited := c.Clone()
	edited.IP = append(edited.IP, make([]string, max(0, i+1-len(edited.IP)))...)
	edited.IP[i] = former.IP[j]
	if edited.Gateway == "" {
		edited.Gateway = former.Gateway
	}
	if len(edited.DNS) == 0 {
		edited.DNS = slices.Clone(former.DNS)
	}
	return edited.dropUnreachable()
}

// dropUnreachable removes from c the gateways and DNS servers that its addresses cannot reach, and returns c.
func (c *CloudInit) dropUnreachable() *CloudInit {
	var nets []netip.Prefix
	for nicIndex := range c.IP {
		for _, text := range c.addresses(nicIndex) {
			if net, err := netip.ParsePrefix(text); err == nil {
				nets = append(nets, net)
			}
		}
	}
	c.Gateway = strings.Join(slices.DeleteFunc(strings.Split(c.Gateway, ","), func(text string) bool {
		gateway, _ := netip.ParseAddr(text)
		return !slices.ContainsFunc(nets, canUseGateway(gateway))
	}), ",")
	if len(nets) == 0 {
		c.DNS = nil
	}
	return c
}

// canUseGateway returns a predicate that reports whether a NIC with a given address and prefix can
// reach gateway. Hosting providers assign /32 and /128 addresses, and such an address may use a
// gateway outside its network.
func canUseGateway(gateway netip.Addr) func(netip.Prefix) bool {
	return func(net netip.Prefix) bool {
		isReachable := net.Contains(gateway) || net.IsSingleIP() || net.Addr().Is6() && gateway.IsLinkLocalUnicast()
		return net.Addr() != gateway && net.Addr().BitLen() == gateway.BitLen() && isReachable
	}
}

// addresses returns the addresses of NIC i.
func (c *CloudInit) addresses(i int) []string {
	if i >= len(c.IP) || c.IP[i] == "" {
		return nil
	}
	return strings.Split(c.IP[i], ",")
}

// StaticAddresses returns the guest's static addresses, in their usual spelling and without prefix lengths.
func (c *CloudInit) StaticAddresses() (addresses []string) {
	if c == nil {
		return nil
	}
	for i := range c.IP {
		for _, address := range c.addresses(i) {
			if address != dhcp {
				address, _, _ = strings.Cut(address, "/")
				if parsed, err := netip.ParseAddr(address); err == nil {
					address = parsed.String()
				}
				addresses = append(addresses, address)
			}
		}
	}
	return addresses
}

// cryptHashPattern matches a password hash as stored in /etc/shadow.
var cryptHashPattern = regexp.MustCompile(`^\$[0-9a-z]+\$[^:\s]+$`)

func isHash(password string) bool { return cryptHashPattern.MatchString(password) }

const cryptAlphabet = "./0123456789ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz"

func newSalt() string {
	salt := make([]byte, 16)
	_, _ = rand.Read(salt)
	for i, b := range salt {
		salt[i] = cryptAlphabet[b&63]
	}
	return string(salt)
}

// cryptRounds is the default number of rounds for "$6$".
const cryptRounds = 5000

// hashPassword returns the SHA-512 crypt(3) hash ("$6$") of a password, which every Linux accepts
// in /etc/shadow.
func hashPassword(password, salt string) string {
	return "$6$" + salt + "$" + string(crypt.KeySHACrypt(sha512.New, []byte(password), []byte(salt), cryptRounds))
}
