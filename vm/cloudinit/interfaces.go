package cloudinit

import (
	"cmp"
	"net/netip"
	"strconv"

	"go.yaml.in/yaml/v4"

	"vmctl/vm/parse"
)

// Interface is a network interface that cloud-init sets up in the guest.
type Interface struct {
	NIC       string // the MAC address of the NIC that carries it, if the configuration tells
	SourceMAC string // the MAC address that it is given instead, if any
	VLAN      int    // the tag of its frames, or 0
	Addresses []netip.Prefix
}

// Interfaces returns what IP or NetworkConfig configures in a guest whose NICs have the given MAC addresses. c may be nil.
func (c *CloudInit) Interfaces(macs []string) (list []Interface) {
	if c == nil {
		return nil
	}
	for i, mac := range macs {
		if addresses := parsePrefixes(c.addresses(i)...); addresses != nil {
			list = append(list, Interface{NIC: mac, Addresses: addresses})
		}
	}

	config, ok := c.networkDocument()
	switch {
	case !ok:
		return list
	case config.Field("version").Root().Value == "1":
		return append(list, interfacesOfVersion1(config)...)
	}
	return append(list, interfacesOfVersion2(config)...)
}

// networkDocument returns NetworkConfig without its optional outer key, unless it is absent, invalid or disabled.
func (c *CloudInit) networkDocument() (config parse.Document, ok bool) {
	config, err := parse.OnlyDocument([]byte(c.NetworkConfig))
	if err != nil {
		return config, false
	}
	if inner := config.Field("network"); inner.Root().Kind == yaml.MappingNode {
		config = inner
	}
	return config, config.Field("config").Root().Value != "disabled"
}

func interfacesOfVersion1(config parse.Document) (list []Interface) {
	macByName := map[string]string{}
	for _, entry := range config.Field("config").Items() {
		if valueOf(entry, "type") == "physical" {
			macByName[valueOf(entry, "name")] = valueOf(entry, "mac_address")
		}
	}

	for _, entry := range config.Field("config").Items() {
		link := Interface{NIC: macByName[cmp.Or(valueOf(entry, "vlan_link"), valueOf(entry, "name"))]}
		link.VLAN, _ = strconv.Atoi(valueOf(entry, "vlan_id"))
		for _, subnet := range entry.Field("subnets").Items() {
			link.Addresses = append(link.Addresses, parsePrefixes(valueOf(subnet, "address"))...)
		}
		list = append(list, link)
	}
	return list
}

func interfacesOfVersion2(config parse.Document) (list []Interface) {
	for _, kind := range []string{"ethernets", "bonds", "bridges", "vlans"} {
		for _, name := range keysOf(config.Field(kind).Root()) {
			entry := config.Field(kind).Field(name.Value)
			ethernet := config.Field("ethernets").Field(cmp.Or(valueOf(entry, "link"), name.Value))

			link := Interface{NIC: valueOf(ethernet.Field("match"), "macaddress"), SourceMAC: valueOf(entry, "macaddress")}
			link.VLAN, _ = strconv.Atoi(valueOf(entry, "id"))
			for _, item := range entry.Field("addresses").Items() {
				address := item.Root()
				if keys := keysOf(address); keys != nil { // an address with options
					address = keys[0]
				}
				link.Addresses = append(link.Addresses, parsePrefixes(address.Value)...)
			}
			list = append(list, link)
		}
	}
	return list
}

func valueOf(mapping parse.Document, key string) string { return mapping.Field(key).Root().Value }

// parsePrefixes skips what is no address. An address without a prefix length stands for itself.
func parsePrefixes(texts ...string) (prefixes []netip.Prefix) {
	for _, text := range texts {
		if prefix, err := netip.ParsePrefix(text); err == nil {
			prefixes = append(prefixes, prefix)
		} else if address, err := netip.ParseAddr(text); err == nil {
			prefixes = append(prefixes, netip.PrefixFrom(address, address.BitLen()))
		}
	}
	return prefixes
}
