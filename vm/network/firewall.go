package network

import (
	"bytes"
	"encoding/binary"
	"fmt"
	"os"
	"slices"
	"strings"
	"syscall"

	"github.com/vishvananda/netlink"
	"github.com/vishvananda/netlink/nl"
	"golang.org/x/sys/unix"
)

// FirewallUnblockAdvice returns instructions for unblocking a bridge that BridgesBlockedByFirewall
// reports.
func FirewallUnblockAdvice(bridge string) string {
	return fmt.Sprintf("allow the traffic at every boot, for example with `iptables -I FORWARD -i %s -o %[1]s -j ACCEPT`", bridge)
}

// bridgeNFCallPath is the sysctl that makes bridged traffic pass through the host's firewall.
const bridgeNFCallPath = "/proc/sys/net/bridge/bridge-nf-call-iptables"

// BridgesBlockedByFirewall returns the bridges across which the host's firewall drops every new
// connection. Only private networks and bridges with a port other than a tap are considered.
//
// A bridge is blocked if br_netfilter is active, the forward policy is drop, and no rule might
// accept a new connection. Docker and ufw leave hosts in this state. Rules are inspected, not
// evaluated, so any rule that might accept more than a ping counts as unblocking the bridge.
func BridgesBlockedByFirewall() ([]string, error) {
	if data, err := os.ReadFile(bridgeNFCallPath); err != nil || strings.TrimSpace(string(data)) != "1" {
		return nil, nil
	}
	chains, err := forwardDropChains()
	if err != nil {
		return nil, err
	}
	var filters []forwardFilter
	for _, c := range chains {
		filters = append(filters, c)
	}
	legacy, err := legacyForwardFilter()
	if err != nil {
		return nil, err
	}
	if legacy != nil {
		filters = append(filters, legacy)
	}
	if len(filters) == 0 {
		return nil, nil
	}
	links, err := retryDump(netlink.LinkList)
	if err != nil {
		return nil, fmt.Errorf("list network interfaces: %w", err)
	}
	var blocked []string
	for _, link := range links {
		bridge := link.Attrs()
		if link.Type() != "bridge" || !isPrivate(bridge.Name) && !slices.ContainsFunc(links, func(port netlink.Link) bool {
			_, tap := port.(*netlink.Tuntap)
			return !tap && port.Attrs().MasterIndex == bridge.Index
		}) {
			continue
		}
		for _, ruleSet := range filters {
			allowed, err := ruleSet.mayAllow(bridge)
			if err != nil {
				return nil, err
			}
			if !allowed {
				blocked = append(blocked, bridge.Name)
				break
			}
		}
	}
	return blocked, nil
}

// forwardFilter is a rule set whose forward policy is drop.
type forwardFilter interface {
	// mayAllow reports whether a firewall rule might accept a new connection across the bridge.
	mayAllow(bridge *netlink.LinkAttrs) (bool, error)
}

// nftChain identifies a chain in nf_tables, the backend of most firewalls, including iptables-nft.
type nftChain struct {
	family      byte
	table, name string
}

func (c nftChain) mayAllow(bridge *netlink.LinkAttrs) (bool, error) {
	return c.mayAccept(bridge, map[string]bool{})
}

// nlAttrs holds the attributes of a netlink message by type. Of duplicates, the last wins.
type nlAttrs map[uint16][]byte

func parseAttrs(data []byte) (nlAttrs, error) {
	list, err := nl.ParseRouteAttr(data)
	if err != nil {
		return nil, fmt.Errorf("parse an nf_tables reply: %w", err)
	}
	found := nlAttrs{}
	for _, a := range list {
		found[a.Attr.Type&^unix.NLA_F_NESTED] = a.Value
	}
	return found, nil
}

func (a nlAttrs) number(key uint16) (n uint32, ok bool) {
	if len(a[key]) != 4 {
		return 0, false
	}
	return binary.BigEndian.Uint32(a[key]), true
}

func (a nlAttrs) text(key uint16) string { return string(bytes.TrimRight(a[key], "\x00")) }

// dumpNFT lists chains or rules, and returns the attributes and address family of each.
func dumpNFT(requestType, replyType int, family byte, selectors ...*nl.RtAttr) (list []nlAttrs, families []byte, err error) {
	const header = 4 // nfgenmsg: family, version, resource ID
	messages, err := retryDump(func() ([][]byte, error) {
		req := nl.NewNetlinkRequest(unix.NFNL_SUBSYS_NFTABLES<<8|requestType, syscall.NLM_F_DUMP)
		payload := []byte{family, unix.NFNETLINK_V0, 0, 0}
		for _, attr := range selectors {
			payload = append(payload, attr.Serialize()...)
		}
		req.AddRawData(payload)
		return req.Execute(unix.NETLINK_NETFILTER, uint16(unix.NFNL_SUBSYS_NFTABLES<<8|replyType))
	})
	if err != nil {
		return nil, nil, fmt.Errorf("list the firewall's rules: %w", err)
	}
	for _, m := range messages {
		if len(m) < header {
			continue
		}
		a, err := parseAttrs(m[header:])
		if err != nil {
			return nil, nil, err
		}
		list, families = append(list, a), append(families, m[0])
	}
	return list, families, nil
}

// forwardDropChains returns the IPv4 and inet forward chains whose policy is drop.
func forwardDropChains() (chains []nftChain, err error) {
	list, families, err := dumpNFT(unix.NFT_MSG_GETCHAIN, unix.NFT_MSG_NEWCHAIN, unix.NFPROTO_UNSPEC)
	if err != nil {
		return nil, err
	}
	for i, a := range list {
		hook, err := parseAttrs(a[unix.NFTA_CHAIN_HOOK])
		if err != nil {
			return nil, err
		}
		number, hooked := hook.number(unix.NFTA_HOOK_HOOKNUM)
		policy, known := a.number(unix.NFTA_CHAIN_POLICY)
		sees := families[i] == unix.NFPROTO_IPV4 || families[i] == unix.NFPROTO_INET
		if sees && hooked && number == unix.NF_INET_FORWARD && known && policy == verdictDrop {
			chains = append(chains, nftChain{families[i], a.text(unix.NFTA_CHAIN_TABLE), a.text(unix.NFTA_CHAIN_NAME)})
		}
	}
	return chains, nil
}

// Netfilter verdicts that package unix does not define.
const (
	verdictDrop   = 0
	verdictAccept = 1
	verdictQueue  = 3
)

// mayAccept reports whether a rule in the chain, or in a chain it jumps to, might accept a new
// connection across the bridge.
func (c nftChain) mayAccept(bridge *netlink.LinkAttrs, seen map[string]bool) (bool, error) {
	if seen[c.name] {
		return false, nil
	}
	seen[c.name] = true
	rules, _, err := dumpNFT(unix.NFT_MSG_GETRULE, unix.NFT_MSG_NEWRULE, c.family,
		nl.NewRtAttr(unix.NFTA_RULE_TABLE, nl.ZeroTerminated(c.table)), nl.NewRtAttr(unix.NFTA_RULE_CHAIN, nl.ZeroTerminated(c.name)))
	if err != nil {
		return false, err
	}
	for _, rule := range rules {
		if rule.text(unix.NFTA_RULE_CHAIN) != c.name || rule.text(unix.NFTA_RULE_TABLE) != c.table {
			continue // old kernels ignore the dump filter
		}
		accepts, next, err := analyzeRule(rule[unix.NFTA_RULE_EXPRESSIONS], bridge)
		if err == nil && next != "" {
			accepts, err = nftChain{c.family, c.table, next}.mayAccept(bridge, seen)
		}
		if accepts || err != nil {
			return accepts, err
		}
	}
	return false, nil
}

// registerContent classifies the value that an nftables rule has loaded into a register.
type registerContent int

const (
	regOther registerContent = iota
	regInterfaceName
	regProtocol
	regConnState
	regExistingState // nonzero only for packets of existing connections
)

// firstPacketStates is the mask of conntrack states that a connection's first packet can have.
const firstPacketStates = 1<<3 | 1<<6 // new, untracked

// analyzeRule reports whether a rule might accept a new connection across the bridge, or returns
// the chain that the rule jumps to. Rules that match only other interfaces, ICMP or existing
// connections do neither.
func analyzeRule(expressions []byte, bridge *netlink.LinkAttrs) (accepts bool, next string, err error) {
	list, err := nl.ParseRouteAttr(expressions)
	if err != nil {
		return false, "", fmt.Errorf("read a rule of the firewall: %w", err)
	}
	registers := map[uint32]registerContent{}
	for _, element := range list {
		expression, err := parseAttrs(element.Value)
		if err != nil {
			return false, "", err
		}
		a, err := parseAttrs(expression[unix.NFTA_EXPR_DATA])
		if err != nil {
			return false, "", err
		}
		switch expression.text(unix.NFTA_EXPR_NAME) {
		case "meta", "payload", "ct", "bitwise":
			to, what := analyzeLoad(expression.text(unix.NFTA_EXPR_NAME), a, registers)
			registers[to] = what
		case "cmp":
			if !a.mayMatch(registers, bridge.Name) {
				return false, "", nil
			}
		case "match":
			if a.text(unix.NFTA_MATCH_NAME) == "conntrack" && matchesOnlyExisting(a) {
				return false, "", nil
			}
		case "immediate":
			data, err := parseAttrs(a[unix.NFTA_IMMEDIATE_DATA])
			if err != nil {
				return false, "", err
			}
			verdict, err := parseAttrs(data[unix.NFTA_DATA_VERDICT])
			if err != nil {
				return false, "", err
			}
			switch code, known := verdict.number(unix.NFTA_VERDICT_CODE); {
			case !known:
			case int32(code) == unix.NFT_JUMP, int32(code) == unix.NFT_GOTO:
				return false, verdict.text(unix.NFTA_VERDICT_CHAIN), nil
			case code == verdictAccept, code&0xff == verdictQueue:
				return true, "", nil
			}
		case "lookup":
			if to, maps := a.number(unix.NFTA_LOOKUP_DREG); maps && to == unix.NFT_REG_VERDICT {
				return true, "", nil // a verdict map can yield any verdict
			}
		case "queue": // a userspace program decides
			return true, "", nil
		case "target":
			if a.text(unix.NFTA_TARGET_NAME) == "NFQUEUE" {
				return true, "", nil
			}
		}
	}
	return false, "", nil
}

// analyzeLoad returns the register that an expression writes and the kind of value written.
func analyzeLoad(expression string, a nlAttrs, registers map[uint32]registerContent) (to uint32, what registerContent) {
	number := func(key uint16) uint32 { n, _ := a.number(key); return n }
	switch expression {
	case "meta":
		switch to = number(unix.NFTA_META_DREG); number(unix.NFTA_META_KEY) {
		case unix.NFT_META_IIFNAME, unix.NFT_META_OIFNAME:
			what = regInterfaceName
		case unix.NFT_META_L4PROTO:
			what = regProtocol
		}
	case "payload":
		const protocolOffset = 9 // offset of the protocol field in the IPv4 header
		to = number(unix.NFTA_PAYLOAD_DREG)
		if number(unix.NFTA_PAYLOAD_BASE) == unix.NFT_PAYLOAD_NETWORK_HEADER &&
			number(unix.NFTA_PAYLOAD_OFFSET) == protocolOffset && number(unix.NFTA_PAYLOAD_LEN) == 1 {
			what = regProtocol
		}
	case "ct":
		if to = number(unix.NFTA_CT_DREG); number(unix.NFTA_CT_KEY) == unix.NFT_CT_STATE {
			what = regConnState
		}
	case "bitwise":
		to = number(unix.NFTA_BITWISE_DREG)
		mask, err := parseAttrs(a[unix.NFTA_BITWISE_MASK])
		value, masksState := mask[unix.NFTA_DATA_VALUE], registers[number(unix.NFTA_BITWISE_SREG)] == regConnState
		if err == nil && masksState && len(value) == 4 && binary.NativeEndian.Uint32(value)&firstPacketStates == 0 {
			what = regExistingState
		}
	}
	return to, what
}

// mayMatch reports whether a cmp expression might be true for a new connection across the bridge.
func (a nlAttrs) mayMatch(registers map[uint32]registerContent, bridge string) bool {
	data, err := parseAttrs(a[unix.NFTA_CMP_DATA])
	if err != nil {
		return true
	}
	value := data[unix.NFTA_DATA_VALUE]
	register, _ := a.number(unix.NFTA_CMP_SREG)
	op, _ := a.number(unix.NFTA_CMP_OP)
	switch registers[register] {
	case regInterfaceName:
		return matchesInterface(bridge, value) == (op == unix.NFT_CMP_EQ)
	case regProtocol:
		return !(op == unix.NFT_CMP_EQ && len(value) == 1 && value[0] == unix.IPPROTO_ICMP)
	case regExistingState:
		return op != unix.NFT_CMP_NEQ
	}
	return true
}

// matchesOnlyExisting reports whether an iptables conntrack match selects only existing
// connections.
func matchesOnlyExisting(a nlAttrs) bool {
	revision, _ := a.number(unix.NFTA_MATCH_REV)
	return conntrackOnlyExisting(revision, a[unix.NFTA_MATCH_INFO])
}

// conntrackOnlyExisting reports whether an iptables conntrack match selects only existing
// connections. info is the match's raw struct xt_conntrack_mtinfo3.
func conntrackOnlyExisting(revision uint32, info []byte) bool {
	const flags, inverted, states, byState = 146, 148, 150, 1
	if revision < 2 || len(info) < states+2 {
		return false
	}
	at := func(offset int) uint16 { return binary.NativeEndian.Uint16(info[offset:]) }
	return at(flags)&byState != 0 && at(inverted)&byState == 0 && at(states)&firstPacketStates == 0
}

// matchesInterface reports whether an interface name matches a rule's pattern: exactly if the
// pattern is NUL-terminated, and as a prefix otherwise.
func matchesInterface(name string, rule []byte) bool {
	if exact, _, found := bytes.Cut(rule, []byte{0}); found {
		return name == string(exact)
	}
	return strings.HasPrefix(name, string(rule))
}
