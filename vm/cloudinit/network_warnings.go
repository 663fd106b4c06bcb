package cloudinit

import (
	"fmt"
	"net/netip"
	"slices"
	"strings"

	"go.yaml.in/yaml/v4"

	"vmctl/vm/parse"
)

// netplanKeys are the top-level keys of a network configuration of version 2.
var netplanKeys = strings.Fields("version renderer ethernets bonds bridges vlans wifis modems tunnels vrfs " +
	"dummy-devices virtual-ethernets nm-devices openvswitch")

// NetworkConfigWarnings returns why NetworkConfig may not work in a guest whose NICs have the given MAC addresses.
// They are not errors, because a guest can have other interfaces, such as a host's PCI card.
func (c *CloudInit) NetworkConfigWarnings(macs []string) []string {
	if c == nil {
		return nil
	}
	config, ok := c.networkDocument()
	if !ok {
		return nil
	}

	review := networkReview{macs: macs}
	if config.Field("version").Root().Value == "1" {
		review.checkVersion1(config)
	} else {
		review.checkVersion2(config)
	}
	review.checkAddresses(config.Root(), "")
	return review.warnings
}

type networkReview struct {
	macs     []string
	warnings []string
}

const maxNetworkWarnings = 10

func (r *networkReview) warn(node *yaml.Node, format string, args ...any) {
	if len(r.warnings) < maxNetworkWarnings {
		r.warnings = append(r.warnings, fmt.Sprintf("line %d: ", node.Line)+fmt.Sprintf(format, args...))
	}
}

func (r *networkReview) checkVersion1(config parse.Document) {
	interfaces := 0
	for _, entry := range config.Field("config").Items() {
		if entry.Field("type").Root().Value == "physical" {
			interfaces++
			r.checkMAC(entry.Field("mac_address").Root())
		}
	}
	r.checkCount(config, interfaces, "`config`, with `type: physical`")
}

func (r *networkReview) checkVersion2(config parse.Document) {
	for _, key := range keysOf(config.Root()) {
		if !slices.Contains(netplanKeys, key.Value) {
			r.warn(key, "version 2 has no key %.40q", key.Value)
		}
	}

	ethernets := config.Field("ethernets")
	names := keysOf(ethernets.Root())
	for _, name := range names {
		ethernet := ethernets.Field(name.Value)
		r.checkMAC(ethernet.Field("match").Field("macaddress").Root())
		for _, key := range keysOf(ethernet.Root()) {
			if meant := mistakenKeys[key.Value]; meant != "" {
				r.warn(key, "version 2 has no key %q: use `%s`", key.Value, meant)
			}
		}
	}
	r.checkCount(config, len(names), "`ethernets`")
}

// mistakenKeys maps the words of other formats to the keys of an interface in version 2.
var mistakenKeys = map[string]string{
	"address": "addresses", "netmask": "addresses", "dhcp": "dhcp4", "gateway": "routes", "dns": "nameservers", "nameserver": "nameservers",
}

func keysOf(node *yaml.Node) (keys []*yaml.Node) {
	for i := 0; node.Kind == yaml.MappingNode && i < len(node.Content); i += 2 {
		keys = append(keys, node.Content[i])
	}
	return keys
}

func (r *networkReview) checkCount(config parse.Document, interfaces int, place string) {
	switch {
	case interfaces == 0:
		r.warn(config.Root(), "it configures no NIC: list them under %s", place)
	case len(r.macs) == 0:
		r.warn(config.Root(), "the guest has no NIC")
	}
}

func (r *networkReview) checkMAC(node *yaml.Node) {
	matches := func(mac string) bool { return strings.EqualFold(mac, node.Value) }
	if node.Kind != 0 && len(r.macs) > 0 && !slices.ContainsFunc(r.macs, matches) {
		r.warn(node, "no NIC has the MAC address %.40q; the guest has %s", node.Value, strings.Join(r.macs, " and "))
	}
}

// checkAddresses checks the IP addresses in and below node. path has the keys that lead to it, each after a slash.
func (r *networkReview) checkAddresses(node *yaml.Node, path string) {
	for i, child := range node.Content {
		if node.Kind == yaml.SequenceNode {
			r.checkAddresses(child, path)
		} else if i%2 == 1 {
			r.checkAddresses(child, path+"/"+node.Content[i-1].Value)
		}
	}
	if node.Kind != yaml.ScalarNode {
		return
	}

	switch key := path[strings.LastIndex(path, "/")+1:]; {
	case key == "addresses" && !strings.HasSuffix(path, "/nameservers/addresses"):
		if _, err := netip.ParsePrefix(node.Value); err != nil {
			r.warn(node, "%.60q is not an address with its prefix length, such as 10.0.0.5/24", node.Value)
		}
	case slices.Contains([]string{"address", "addresses", "gateway", "gateway4", "gateway6", "via", "dns_nameservers"}, key):
		address, _, _ := strings.Cut(node.Value, "/")
		if _, err := netip.ParseAddr(address); err != nil {
			r.warn(node, "%.60q is not an address such as 10.0.0.1", node.Value)
		}
	}
}
