package cloudinit

import (
	"fmt"
	"net/netip"
	"strings"
	"unicode"
)

// Guest identifies the guest that a seed is built for.
type Guest struct {
	UUID, Name string
	MACs       []string // one per NIC
}

// seedFile is a file on the seed disk.
type file struct{ name, text string }

// files returns the files that cloud-init looks for, sorted by name.
func (c *CloudInit) files(g Guest) []file {
	ours, theirs := c.config(), c.UserData
	id := g.UUID
	if c.Revision > 0 {
		id += fmt.Sprintf("-%d", c.Revision)
	}
	list := []file{{"meta-data", "instance-id: " + quoted(id) + "\nlocal-hostname: " + quoted(g.Name) + "\n"}}
	if network := c.network(g); network != "" {
		list = append(list, file{"network-config", network})
	}
	if theirs == "" {
		return append(list, file{"user-data", ours})
	}
	return append(list, file{"user-data", theirs}, file{"vendor-data", ours}) // user-data overrides vendor-data
}

// cloudConfig returns the generated #cloud-config. It replaces the image's default user, so the
// user gets that user's shell and groups.
func (c *CloudInit) config() string {
	text := "#cloud-config\nmanage_etc_hosts: localhost\n" // sudo resolves the guest's own hostname
	if c.Revision > 0 {                                    // keep the SSH host keys that clients already know
		text += "ssh_deletekeys: false\n"
	}
	if c.User == "" {
		return text
	}
	if c.User == "root" {
		text += "disable_root: false\n"
	}
	text += "user:\n  name: " + quoted(c.User) + "\n"
	if len(c.SSHKeys) > 0 {
		text += "  ssh_authorized_keys:\n"
		for _, key := range c.SSHKeys {
			text += "    - " + quoted(key) + "\n"
		}
	}
	if c.Password != "" {
		text += "  lock_passwd: false\n  hashed_passwd: " + quoted(c.Password) + "\nssh_pwauth: true\n"
	}
	return text
}

// networkConfig returns the network-config file, or "" to keep the image's default.
func (c *CloudInit) network(g Guest) string {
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
		text += fmt.Sprintf("  - type: physical\n    name: eth%d\n    mac_address: %s\n    subnets:\n", i, quoted(mac))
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
			text += "      - type: " + kind + "\n        address: " + quoted(address) + "\n"
			for at, word := range gateways {
				gateway, err := netip.ParseAddr(word)
				if err != nil || !reaching(gateway)(net) {
					continue
				}
				text += "        gateway: " + quoted(word) + "\n"
				gateways = append(gateways[:at:at], gateways[at+1:]...) // use each gateway only once
				break
			}
			if len(c.DNS) > 0 {
				text += "        dns_nameservers:\n"
				for _, server := range c.DNS {
					text += "          - " + quoted(server) + "\n"
				}
			}
		}
	}
	return text
}

// quoteYAML quotes text so that every YAML parser reads it back as the same string.
func quoted(text string) string {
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
