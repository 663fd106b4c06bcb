package convert

import (
	"fmt"
	"net/netip"
	"slices"
	"strings"

	"vmctl/vm/specs"
)

// proxmoxMacros has the common macros of Proxmox VE's firewall.
var proxmoxMacros = map[string]string{
	"dns": "udp:53 tcp:53", "http": "tcp:80", "https": "tcp:443", "web": "tcp:80+443", "ssh": "tcp:22", "ping": "icmp", "ntp": "udp:123",
	"smtp": "tcp:25", "smtps": "tcp:465", "submission": "tcp:587", "imap": "tcp:143", "imaps": "tcp:993", "pop3": "tcp:110", "pop3s": "tcp:995",
	"ldap": "tcp:389", "ldaps": "tcp:636", "mysql": "tcp:3306", "postgresql": "tcp:5432", "mssql": "tcp:1433", "rdp": "tcp:3389",
	"rsync": "tcp:873", "telnet": "tcp:23", "openvpn": "udp:1194", "bgp": "tcp:179",
}

// proxmoxFirewall is a guest's .fw file, in lower case.
type proxmoxFirewall struct {
	options *setting // and the lines that are not understood
	rules   []string
	aliases map[string]string
	sets    map[string][]string // by name with its plus sign
}

func parseProxmoxFirewall(text []byte) proxmoxFirewall {
	f := proxmoxFirewall{options: &setting{name: "firewall", hasKeys: true}, aliases: map[string]string{}, sets: map[string][]string{}}
	section := ""
	for i, line := range strings.Split(strings.ToLower(string(text)), "\n") {
		line, _, _ = strings.Cut(line, "#")
		words := strings.Fields(line)
		line = strings.Join(words, " ")

		switch set, isSet := strings.CutPrefix(section, "ipset "); {
		case line == "" || line[0] == '|': // the bar disables a rule
		case line[0] == '[':
			section = strings.Trim(line, "[]")
		case section == "options":
			key, value, _ := strings.Cut(line, ":")
			f.options.set(key, value)
		case section == "rules":
			f.rules = append(f.rules, line)
		case section == "aliases" && len(words) == 2:
			f.aliases[words[0]] = words[1]
		case isSet:
			f.sets["+"+set] = append(f.sets["+"+set], words[0])
		default:
			f.options.set(fmt.Sprintf("line %d of the firewall", i+1), line)
		}
	}
	return f
}

// AddProxmoxFirewall converts the guest's .fw file. What it cannot convert, it lists as omitted. A direction that was closed
// by default then allows less than it did, never more.
func (g *SourceGuest) AddProxmoxFirewall(text []byte) {
	g.OmittedFeatures = slices.DeleteFunc(g.OmittedFeatures, func(feature string) bool { return feature == omittedProxmoxFirewall })

	f := parseProxmoxFirewall(text)
	if !f.options.takeIf("enable", proxmoxTrue...) || !g.HasProxmoxFirewall() {
		if len(f.rules) > 0 {
			g.OmittedFeatures = append(g.OmittedFeatures, "its firewall rules, which were turned off")
		}
		return
	}

	var omitted, omittedOut []string
	g.AllowIn, omitted = f.convert(g.NICs, "in", firstNonEmpty(f.options.take("policy_in"), "drop"))
	g.AllowOut, omittedOut = f.convert(g.NICs, "out", firstNonEmpty(f.options.take("policy_out"), "accept"))
	omitted = append(omitted, omittedOut...)
	for _, line := range f.rules {
		if !strings.HasPrefix(line, "in ") && !strings.HasPrefix(line, "out ") { // such as a security group, which is in cluster.fw
			omitted = append(omitted, line)
		}
	}

	for _, line := range omitted[:min(len(omitted), maxListed)] {
		g.OmittedFeatures = append(g.OmittedFeatures, fmt.Sprintf("the firewall rule %.100q", line))
	}
	if len(omitted) > maxListed {
		g.OmittedFeatures = append(g.OmittedFeatures, fmt.Sprintf("%d more firewall rules", len(omitted)-maxListed))
	}

	hasIPFilter := func(n NIC) bool { return len(f.sets["+ipfilter-"+n.Slot]) > 0 }
	if f.options.takeIf("ipfilter", proxmoxTrue...) || slices.ContainsFunc(g.NICs, hasIPFilter) {
		g.OmittedFeatures = append(g.OmittedFeatures, "its IP filter (the NIC option ip= replaces it)")
	}
	g.listRest(f.options)
}

// HasProxmoxFirewall reports whether a NIC had Proxmox VE's firewall.
func (g *SourceGuest) HasProxmoxFirewall() bool {
	return slices.ContainsFunc(g.NICs, func(n NIC) bool { return n.HasFirewall })
}

// convert returns the rules of one direction, and the lines that it omits. Proxmox VE takes the first rule that matches.
func (f proxmoxFirewall) convert(nics []NIC, direction, policy string) (allowed, omitted []string) {
	var denied []specs.Rule
	var denials []string
	followsGroup := false
	for _, line := range f.rules {
		words := strings.Fields(line)
		if words[0] == "group" && len(words) >= 2 { // its rules are unknown, and may deny anything
			rules, _ := f.parseRule(nics, words)
			denied, followsGroup = append(denied, rules...), true
		}
		if words[0] != direction || len(words) < 2 {
			continue
		}

		rules, isExact := f.parseRule(nics, words)
		accepts := words[1] == "accept" || strings.HasSuffix(words[1], "(accept)")
		matchesAll := isExact && len(rules) == 1 && rules[0].String() == "any"
		if matchesAll && (!accepts || !followsGroup) { // no later rule is reached
			policy = words[1]
			break
		}

		switch {
		case !accepts:
			denied, denials = append(denied, rules...), append(denials, line)
		case !isExact || overlap(rules, denied) || len(allowed)+len(rules) > specs.MaxRules-len(nics):
			omitted = append(omitted, line)
		default:
			for _, rule := range rules {
				allowed = append(allowed, rule.String())
			}
		}
	}
	if policy == "accept" { // vmctl has no rules that deny
		return nil, denials
	}

	for i, nic := range nics {
		if !nic.HasFirewall {
			allowed = append(allowed, specs.Rule{Protocol: specs.AnyProtocol, NIC: i}.String())
		}
	}
	if len(allowed) == 0 {
		allowed = []string{specs.RuleNone}
	}
	return allowed, omitted
}

// parseRule converts a line. Unless isExact is set, the result matches more than the line did.
func (f proxmoxFirewall) parseRule(nics []NIC, words []string) (rules []specs.Rule, isExact bool) {
	everything := []specs.Rule{{Protocol: specs.AnyProtocol, NIC: specs.EveryNIC}}
	peerOption := "source"
	if words[0] == "out" {
		peerOption = "dest"
	}

	protocol, ports, nic := "any", "", specs.EveryNIC
	var networks []netip.Prefix
	isExact = len(words)%2 == 0
	for i := 2; i+1 < len(words); i += 2 {
		value, isKnown := words[i+1], true
		switch strings.TrimLeft(words[i], "-") {
		case "p", "proto":
			protocol = strings.NewReplacer("ipv6-icmp", "icmp", "icmpv6", "icmp").Replace(value)
			if strings.Trim(value, "0123456789") == "" {
				protocol = "proto" + value
			}
		case "dport":
			ports = ":" + strings.ReplaceAll(value, ":", "-")
		case peerOption:
			networks = f.networksOf(value)
			isKnown = networks != nil
		case "i", "iface":
			nic = slices.IndexFunc(nics, func(n NIC) bool { return n.Slot == value })
			isKnown = nic >= 0
		case "log":
		default:
			isKnown = false
		}
		isExact = isExact && isKnown
	}

	services := protocol + ports
	if macro, _, isMacro := strings.Cut(words[1], "("); isMacro {
		isExact = isExact && services == "any"
		services = proxmoxMacros[macro]
	}
	for service := range strings.FieldsSeq(services) {
		rule, err := specs.ParseRule(service)
		if err != nil {
			return everything, false
		}

		rule.NIC = nic
		if networks == nil {
			rules = append(rules, rule)
		}
		for rule.Networks = range slices.Chunk(networks, specs.MaxRuleItems) {
			rules = append(rules, rule)
		}
	}
	if rules == nil {
		return everything, false
	}
	return rules, isExact
}

// networksOf resolves a list of addresses, an alias or an IP set. It returns nil if one is not in the guest's file.
func (f proxmoxFirewall) networksOf(text string) (networks []netip.Prefix) {
	items := strings.Split(text, ",")
	if strings.HasPrefix(text, "+") {
		items = f.sets[strings.Replace(text, "+guest/", "+", 1)]
	}
	if len(items) > specs.MaxRules*specs.MaxRuleItems {
		return nil
	}

	for _, item := range items {
		item = firstNonEmpty(f.aliases[strings.TrimPrefix(item, "guest/")], item)
		network, err := netip.ParsePrefix(item)
		if address, addressErr := netip.ParseAddr(item); addressErr == nil {
			network, err = address.Prefix(address.BitLen())
		}
		if err != nil {
			return nil
		}
		networks = append(networks, network.Masked())
	}
	return networks
}

// overlap reports whether a packet can match a rule of each list.
func overlap(some, others []specs.Rule) bool {
	return anyPair(some, others, func(a, b specs.Rule) bool {
		protocols := a.Protocol == b.Protocol || a.Protocol == specs.AnyProtocol || b.Protocol == specs.AnyProtocol
		nics := a.NIC == b.NIC || a.NIC == specs.EveryNIC || b.NIC == specs.EveryNIC
		ports := a.Ports == nil || b.Ports == nil || anyPair(a.Ports, b.Ports, func(p, q specs.Range) bool { return p.First <= q.Last && q.First <= p.Last })
		networks := a.Networks == nil || b.Networks == nil || anyPair(a.Networks, b.Networks, netip.Prefix.Overlaps)
		return protocols && nics && ports && networks
	})
}

func anyPair[T any](some, others []T, match func(a, b T) bool) bool {
	return slices.ContainsFunc(some, func(a T) bool {
		return slices.ContainsFunc(others, func(b T) bool { return match(a, b) })
	})
}
