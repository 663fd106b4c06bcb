package cloudinit

import (
	"fmt"
	"net/netip"
	"strings"
	"unicode"
)

// Guest is whose seed it is.
type Guest struct {
	UUID, Name string
	MACs       []string // of its network cards
}

// file is one of a seed.
type file struct{ name, text string }

// files are what cloud-init looks for, ordered by name.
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
	return append(list, file{"user-data", theirs}, file{"vendor-data", ours}) // whose words stand behind the user's
}

// config has the user, in the shell and the groups that the image gives its own first one.
func (c *CloudInit) config() string {
	text := "#cloud-config\nmanage_etc_hosts: localhost\n" // sudo looks for the guest's own name
	if c.Revision > 0 {                                    // it has keys of its own by then, which people know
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

// network is empty if the image decides.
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
				gateways = append(gateways[:at:at], gateways[at+1:]...) // one way out is enough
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

// quoted is any text as every reader of YAML takes it for that text.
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
