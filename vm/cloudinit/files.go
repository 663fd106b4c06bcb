package cloudinit

import (
	"cmp"
	"fmt"
	"net/netip"
	"strings"
	"unicode"
)

// GuestIdentity identifies the guest that a cloud-init seed disk is built for.
type GuestIdentity struct {
	UUID, Name string
	MACs       []string // one per NIC
}

// seedFile is a file on the seed disk.
type seedFile struct{ name, text string }

// files returns the files that cloud-init looks for, sorted by name.
func (c *CloudInit) files(g GuestIdentity) []seedFile {
	id := g.UUID
	if c.Revision > 0 {
		id += fmt.Sprintf("-%d", c.Revision)
	}
	list := []seedFile{{"meta-data", "instance-id: " + quoteYAML(id) + "\nlocal-hostname: " + quoteYAML(g.Name) + "\n"}}
	if network := cmp.Or(c.NetworkConfig, c.networkConfig(g)); network != "" {
		list = append(list, seedFile{"network-config", network})
	}

	// The vendor data is vmctl's part of the seed, which the key vendor_data could switch off.
	userData, vendorData := withoutKeys(c.UserData, "vendor_data"), c.boothook(g)
	switch {
	case userData == "":
		userData = c.cloudConfig()
	case vendorData == "":
		vendorData = c.cloudConfig() // user-data overrides vendor-data
	default:
		vendorData = archive(c.cloudConfig(), vendorData)
	}

	list = append(list, seedFile{"user-data", userData})
	if vendorData != "" {
		list = append(list, seedFile{"vendor-data", vendorData})
	}
	return list
}

// cloudConfig returns the generated #cloud-config. It declares c.User as the image's default user,
// so the account gets the default user's shell and groups.
func (c *CloudInit) cloudConfig() string {
	// Put the hostname in /etc/hosts, because sudo looks it up.
	text := "#cloud-config\nmanage_etc_hosts: localhost\n"
	// A new revision makes cloud-init treat the guest as a new instance. Keep it from replacing the
	// SSH host keys, which clients already know.
	if c.Revision > 0 {
		text += "ssh_deletekeys: false\n"
	}
	if c.User == "" {
		return text
	}
	if c.User == "root" {
		text += "disable_root: false\n"
	}
	text += "user:\n  name: " + quoteYAML(c.User) + "\n"
	if len(c.SSHKeys) > 0 {
		text += "  ssh_authorized_keys:\n"
		for _, key := range c.SSHKeys {
			text += "    - " + quoteYAML(key) + "\n"
		}
	}
	if c.Password != "" {
		text += "  lock_passwd: false\n  hashed_passwd: " + quoteYAML(c.Password) + "\nssh_pwauth: true\n"
	}
	return text
}

// networkConfig returns the network-config file, or "" to keep the image's default.
func (c *CloudInit) networkConfig(g GuestIdentity) string {
	if c.Cloned && len(g.MACs) > 0 && len(c.StaticAddresses()) == 0 {
		return c.cloneDHCPConfig(g)
	}
	if len(c.IP) == 0 {
		return ""
	}
	text := "version: 1\nconfig:\n"
	gateways := strings.Split(c.Gateway, ",")
	for i, mac := range g.MACs {
		addresses := c.addresses(i)
		if len(addresses) == 0 {
			continue
		}
		text += fmt.Sprintf("  - type: physical\n    name: eth%d\n    mac_address: %s\n    subnets:\n", i, quoteYAML(mac))
		for _, address := range addresses {
			net, err := netip.ParsePrefix(address)
			if err != nil {
				text += "      - type: dhcp\n"
				continue
			}
			kind := "static"
			if net.Addr().Is6() {
				kind = "static6"
			}
			text += "      - type: " + kind + "\n        address: " + quoteYAML(address) + "\n"
			for at, gatewayText := range gateways {
				gateway, err := netip.ParseAddr(gatewayText)
				if err != nil || !canUseGateway(gateway)(net) {
					continue
				}
				text += "        gateway: " + quoteYAML(gatewayText) + "\n"
				gateways = append(gateways[:at:at], gateways[at+1:]...) // use each gateway only once
				break
			}
			if len(c.DNS) > 0 {
				text += "        dns_nameservers:\n"
				for _, server := range c.DNS {
					text += "          - " + quoteYAML(server) + "\n"
				}
			}
		}
	}
	return text
}

// cloneDHCPConfig keeps a clone from requesting the original's lease, which it would do before newIdentityScript runs.
// Only version 2 has dhcp-identifier. cloud-init passes the key on to netplan, and its other renderers ignore it.
func (c *CloudInit) cloneDHCPConfig(g GuestIdentity) string {
	text := "version: 2\nethernets:\n"
	for i, mac := range g.MACs {
		requested := len(c.addresses(i)) > 0
		if !requested && (i > 0 || strings.Join(c.IP, "") != "") { // like cloud-init, default to the first NIC
			continue
		}
		text += fmt.Sprintf("  eth%d:\n    match: {macaddress: %s}\n    dhcp4: true\n    dhcp-identifier: mac\n", i, quoteYAML(strings.ToLower(mac)))
		if requested {
			text += fmt.Sprintf("    set-name: eth%d\n", i)
		}
	}
	return text
}

// quoteYAML quotes text so that every YAML parser reads it back as the same string.
func quoteYAML(text string) string {
	var b strings.Builder
	b.WriteByte('"')
	for _, r := range text {
		switch {
		case r == '"' || r == '\\':
			b.WriteByte('\\')
			b.WriteRune(r)
		case unicode.IsPrint(r):
			b.WriteRune(r)
		default:
			fmt.Fprintf(&b, `\U%08x`, r)
		}
	}
	b.WriteByte('"')
	return b.String()
}
