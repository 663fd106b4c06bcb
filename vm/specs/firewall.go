package specs

import (
	"errors"
	"fmt"
	"math"
	"net/netip"
	"slices"
	"strconv"
	"strings"
)

// RuleNone is the only rule of a direction in which nothing may be opened.
const RuleNone = "none"

// Limits of a firewall.
const (
	MaxRules     = 128 // in each direction
	MaxRuleItems = 16  // ranges of ports, and networks, in one rule
)

// Protocol is the number of an IP protocol, or AnyProtocol.
type Protocol int

// Protocols of note. ICMP also stands for ICMPv6.
const (
	AnyProtocol Protocol = -1
	ICMP        Protocol = 1
	TCP         Protocol = 6
	UDP         Protocol = 17
)

var protocolsByName = map[string]Protocol{
	"any": AnyProtocol, "icmp": ICMP, "igmp": 2, "tcp": TCP, "udp": UDP, "gre": 47, "esp": 50, "ah": 51, "ospf": 89, "vrrp": 112, "sctp": 132,
}

func (p Protocol) String() string {
	for name, known := range protocolsByName {
		if known == p {
			return name
		}
	}
	return strconv.Itoa(int(p))
}

// EveryNIC is the NIC of a rule that names none.
const EveryNIC = -1

// Rule permits the opening of connections in one direction. Its text is PROTOCOL[:PORTS][@NETWORKS][,nic=NUMBER].
type Rule struct {
	Protocol Protocol
	Ports    Ranges         // destination ports, only with TCP and UDP; empty means all
	Networks []netip.Prefix // of the guest's peer; empty means all
	NIC      int            // an index of Spec.NICs, or EveryNIC
}

// ParseRule parses a rule other than RuleNone.
func ParseRule(text string) (Rule, error) {
	rule, err := parseRule(strings.ToLower(strings.TrimSpace(text)))
	if err != nil {
		return Rule{}, fmt.Errorf("rule %q: %w", text, err)
	}
	return rule, nil
}

func parseRule(text string) (rule Rule, err error) {
	text, nic, hasNIC := strings.Cut(text, ",nic=")
	text, networks, hasNetworks := strings.Cut(text, "@")
	protocol, ports, hasPorts := strings.Cut(text, ":")

	rule.NIC = EveryNIC
	rule.Protocol, err = parseProtocol(protocol)
	if err == nil && hasPorts {
		rule.Ports, err = parsePorts(rule.Protocol, ports)
	}
	if err == nil && hasNetworks {
		rule.Networks, err = parseNetworks(networks)
	}
	if err != nil || !hasNIC {
		return rule, err
	}

	rule.NIC, err = strconv.Atoi(nic)
	if err != nil || rule.NIC < 0 {
		return rule, errors.New("end it with the NIC's number, such as nic=0 for the first")
	}
	return rule, nil
}

func parseProtocol(text string) (Protocol, error) {
	if protocol, ok := protocolsByName[text]; ok {
		return protocol, nil
	}

	// A bare number is more likely a port than a protocol, so the latter has a prefix.
	digits, hasPrefix := strings.CutPrefix(text, "proto")
	number, err := strconv.ParseUint(digits, 10, 8)
	switch {
	case text == RuleNone:
		return 0, errors.New("none stands alone, and is for all NICs")
	case !hasPrefix || err != nil:
		return 0, errors.New("begin with tcp, udp, icmp or any, as in tcp:5432@10.0.20.0/24")
	case number == 58:
		return ICMP, nil
	case slices.Contains([]uint64{0, 43, 44, 60}, number):
		return 0, errors.New("that is an extension header of IPv6, not a protocol")
	}
	return Protocol(number), nil
}

func parsePorts(protocol Protocol, text string) (Ranges, error) {
	ports, ok := parseRanges(text, math.MaxUint16)
	switch {
	case protocol != TCP && protocol != UDP:
		return nil, errors.New("only tcp and udp take ports")
	case !ok:
		return nil, errors.New("use ports from 1 to 65535, such as 443 or 80+443+8000-8099")
	case len(ports) > MaxRuleItems:
		return nil, fmt.Errorf("use at most %d ports or ranges in one rule", MaxRuleItems)
	}
	return ports, nil
}

func parseNetworks(text string) (networks []netip.Prefix, _ error) {
	for _, item := range splitList(text) {
		network, err := netip.ParsePrefix(item)
		if address, addressErr := netip.ParseAddr(item); addressErr == nil && address.Zone() == "" {
			network, err = netip.PrefixFrom(address, address.BitLen()), nil
		}

		switch {
		case err != nil || network.Addr().Is4In6():
			return nil, fmt.Errorf("%q is neither an address such as 10.0.20.5 nor a network such as 10.0.20.0/24", item)
		case network != network.Masked():
			return nil, fmt.Errorf("write %s for the address, or %s for its network", network.Addr(), network.Masked())
		}
		networks = append(networks, network)
	}

	if len(networks) > MaxRuleItems {
		return nil, fmt.Errorf("use at most %d networks in one rule", MaxRuleItems)
	}
	return networks, nil
}

func (r Rule) String() string {
	text := r.Protocol.String()
	if _, isNamed := protocolsByName[text]; !isNamed {
		text = "proto" + text
	}
	if len(r.Ports) > 0 {
		text += ":" + r.Ports.String()
	}

	separator := "@"
	for _, network := range r.Networks {
		if network.IsSingleIP() {
			text += separator + network.Addr().String()
		} else {
			text += separator + network.String()
		}
		separator = "+"
	}

	if r.NIC != EveryNIC {
		text += ",nic=" + strconv.Itoa(r.NIC)
	}
	return text
}

// Policy is one direction of one NIC's firewall. The zero value passes everything.
type Policy struct {
	IsFiltered bool // only Rules, replies and what a link needs pass
	Rules      []Rule
}

// Firewall returns the policies of the i-th NIC. Once a direction has a rule, it is filtered on all NICs, except those for
// which a rule allows everything.
func (s Spec) Firewall(i int) (in, out Policy) {
	return policyOf(s.AllowIn, i), policyOf(s.AllowOut, i)
}

// HasFirewall reports whether the guest has a rule.
func (s Spec) HasFirewall() bool { return len(s.AllowIn)+len(s.AllowOut) > 0 }

func policyOf(rules []string, nic int) Policy {
	policy := Policy{IsFiltered: len(rules) > 0}
	for _, text := range rules {
		rule, err := ParseRule(text)
		switch {
		case err != nil, rule.NIC != EveryNIC && rule.NIC != nic:
		case rule.Protocol == AnyProtocol && len(rule.Networks) == 0:
			return Policy{}
		default:
			policy.Rules = append(policy.Rules, rule)
		}
	}
	return policy
}

// storedRules returns each rule once, in its usual spelling. "any" alone is the same as no rule.
func storedRules(rules []string) (stored []string) {
	for _, text := range rules {
		if rule, err := ParseRule(text); err == nil {
			text = rule.String()
		}
		if !slices.Contains(stored, text) {
			stored = append(stored, text)
		}
	}

	if slices.Equal(stored, []string{AnyProtocol.String()}) {
		return nil
	}
	return stored
}

// RulesForNICs returns the rules for an edited list of NICs. predecessors has the former index of each, or -1. The rules of a
// removed NIC are removed too, which never opens a direction.
func RulesForNICs(rules []string, predecessors []int) (edited []string) {
	for _, text := range rules {
		rule, err := ParseRule(text)
		if err != nil || rule.NIC == EveryNIC {
			edited = append(edited, text)
			continue
		}

		rule.NIC = slices.Index(predecessors, rule.NIC)
		if rule.NIC >= 0 {
			edited = append(edited, rule.String())
		}
	}

	if len(edited) == 0 && len(rules) > 0 {
		return []string{RuleNone}
	}
	return edited
}

// NICSuccessors returns the index in a later spec of the guest for each NIC, or -1 if it was removed. A NIC is recognized by its
// MAC address, or else by its slot. The remaining ones have replaced each other.
func (s Spec) NICSuccessors(later Spec) []int {
	successors := slices.Repeat([]int{-1}, len(s.NICs))
	pair := func(isSame func(i, j int) bool) {
		for i := range s.NICs {
			for j := range later.NICs {
				if successors[i] < 0 && !slices.Contains(successors, j) && isSame(i, j) {
					successors[i] = j
				}
			}
		}
	}

	pair(func(i, j int) bool { return strings.EqualFold(s.NICs[i].MAC, later.NICs[j].MAC) })
	pair(func(i, j int) bool { return s.NICSlotNumber(i) == later.NICSlotNumber(j) })
	pair(func(int, int) bool { return true })
	return successors
}

// WithFirewallOf gives an earlier spec of a guest the rules of a later one. A NIC that cannot have rules is exempt.
func (s Spec) WithFirewallOf(later Spec) Spec {
	successors := s.NICSuccessors(later)
	s.AllowIn = s.withExemptions(RulesForNICs(later.AllowIn, successors))
	s.AllowOut = s.withExemptions(RulesForNICs(later.AllowOut, successors))
	return s
}

// withExemptions returns the rules of a direction, and one that allows everything for each NIC that cannot enforce them.
func (s Spec) withExemptions(rules []string) []string {
	for i, n := range s.NICs {
		if (n.Type == NICUser || n.Type == NICTap) && policyOf(rules, i).IsFiltered {
			rules = slices.DeleteFunc(slices.Clone(rules), func(text string) bool { return text == RuleNone })
			rules = append(rules, Rule{Protocol: AnyProtocol, NIC: i}.String())
		}
	}
	return rules
}

// rulesOfSingleNICs returns the rules that name a NIC.
func (s Spec) rulesOfSingleNICs() []string {
	return slices.DeleteFunc(slices.Concat(s.AllowIn, s.AllowOut), func(text string) bool { return !strings.Contains(text, ",nic=") })
}

func (s Spec) checkFirewall(f *Problems) {
	s.checkRules(f, "allow-in", s.AllowIn)
	s.checkRules(f, "allow-out", s.AllowOut)
}

func (s Spec) checkRules(f *Problems, flag string, rules []string) {
	field := strings.ReplaceAll(flag, "-", "_")
	if len(rules) > MaxRules {
		f.AddAt(field, "%s has %d rules: use at most %d", flag, len(rules), MaxRules)
		return
	}

	for _, text := range rules {
		rule, err := ParseRule(text)
		switch {
		case text == RuleNone && len(rules) == 1:
		case err != nil:
			f.AddAt(field, "%s: %v", flag, err)
		case rule.NIC >= len(s.NICs):
			f.AddAt(field, "%s: rule %q: the guest has no such NIC; they are numbered from 0", flag, text)
		}
	}

	for i, n := range s.NICs {
		if n.Type != NICBridge && policyOf(rules, i).IsFiltered {
			f.AddAt(field, "%s: nic %d has type %s, but rules work only on a bridge or a network; move it there, or exempt it: give all NICs together with --%[1]s %[4]s",
				flag, i, n.Type, strings.Join(s.withExemptions(rules), " --"+flag+" "))
		}
	}
}

// FirewallProblems is the part of Problems that concerns the rules.
func (s Spec) FirewallProblems() (f Problems) {
	s.checkFirewall(&f)
	return f
}
