package network

import (
	"time"

	"github.com/cilium/ebpf"
	"github.com/cilium/ebpf/asm"
	"golang.org/x/sys/unix"
)

const (
	// flowLifetime is how long replies pass after the last packet of a flow.
	flowLifetime = 3 * time.Minute
	// fragmentLifetime is how long the rest of a packet passes after its first fragment.
	fragmentLifetime = 30 * time.Second
)

// flowsMap holds a NIC's flows other than TCP, and its fragmented packets. A value is the time at which the entry expires. Its
// lowest bit is the direction of the packet that began the flow.
var flowsMap = &ebpf.MapSpec{Name: "vmctl_flows", Type: ebpf.LRUHash, KeySize: flowKeySize, ValueSize: 8, MaxEntries: 8192}

// Labels of the firewall.
const (
	allowed   = "allowed"
	byOwnRule = "needs a rule of its direction"
	asRequest = "may begin a flow"
	asReply   = "needs a flow"
)

// denied returns the label for a frame that no rule allows.
func (f *filter) denied() string {
	switch {
	case !f.policy(f.direction).IsFiltered:
		return accept
	case f.direction == inbound:
		return DropInbound.label()
	}
	return DropOutbound.label()
}

// checkFirewall judges a parsed packet.
func (f *filter) checkFirewall() {
	const isLaterFragment, isTCP, isICMP = "later fragment", "firewall: TCP", "firewall: ICMP"
	f.copyWords(fragmentKey, flowKey, 2*addressSize)
	f.storeConstant(fragmentKind, kindFragment+int32(f.direction))
	f.jumpIf(fragment, isLaterFragment, laterFragment)
	f.jumpIf(flowProtocol, isTCP, unix.IPPROTO_TCP)
	f.allowLinkTraffic()
	f.jumpIf(flowProtocol, isICMP, unix.IPPROTO_ICMP)
	f.jump(asRequest)

	f.label(isTCP)
	f.checkTCP()

	f.label(isICMP)
	f.sortICMP()

	f.label(byOwnRule)
	f.jumpIfAllowed(f.direction, allowed)
	f.jump(f.denied())

	f.trackFlow()

	f.label(isLaterFragment)
	f.lookUpLive(fragmentKey, f.denied())
	f.jump(accept)

	f.label(allowed)
	if f.policy(f.direction).IsFiltered {
		f.jumpIf(fragment, accept, notFragmented)
		f.storeExpiry(fragmentLifetime, f.direction)
		f.update(f.flows, fragmentKey, flowValue.at)
	}
}

// sortICMP jumps to the label for an ICMP message, or judges an error.
func (f *filter) sortICMP() {
	const isRequest, isReply, isError = "echo request", "echo reply", "ICMP error"
	f.forEachFamily(func(family ipVersion) {
		f.jumpIf(icmpType, isRequest, family.echoRequest)
		f.jumpIf(icmpType, isReply, family.echoReply)
		f.jumpIf(icmpType, isError, family.errors...)
	})
	f.jump(byOwnRule)

	f.label(isRequest)
	f.identifyEcho(f.direction)
	f.jump(asRequest)

	f.label(isReply)
	f.identifyEcho(f.direction.opposite())
	f.jumpIfAllowed(f.direction, allowed)
	f.jump(asReply)

	f.label(isError)
	f.jumpIfAllowed(f.direction, allowed)
	f.add(asm.Add.Imm(cursor, icmpHeaderSize))
	f.parseIP(f.direction.opposite(), false)
	f.fetch(0, 4)
	f.storePorts(f.direction.opposite())

	// An error goes to the sender of the quoted packet. fragmentKey still has the outer addresses.
	_, recipient := endsOf(f.direction)
	for i := int16(0); i < addressSize; i += 8 {
		f.load(asm.R0, field{recipient + i, asm.DWord})
		f.load(asm.R1, field{recipient - flowKey + fragmentKey + i, asm.DWord})
		f.add(asm.JNE.Reg(asm.R0, asm.R1, f.denied()))
	}
	f.checkQuotedFlow()
}

// checkQuotedFlow allows an ICMP error if the tap has seen the flow that it quotes, and the rules still allow that.
func (f *filter) checkQuotedFlow() {
	const isTCP, isNotOpen, hasKey, isKnown = "quotes TCP", "quotes no open connection", "quoted flow has its key", "quoted flow is known"
	f.jumpIf(flowProtocol, isTCP, unix.IPPROTO_TCP)
	f.jumpIf(flowProtocol, hasKey, unix.IPPROTO_UDP)
	f.storeConstant(guestPort, 0)
	f.storeConstant(peerPort, 0)
	f.jumpUnless(flowProtocol, hasKey, unix.IPPROTO_ICMP)
	f.identifyEcho(f.direction.opposite())

	f.label(hasKey)
	f.lookUpLive(flowKey, f.denied())
	f.store(flowValue, asm.R1)
	f.jump(isKnown)

	f.label(isTCP)
	f.loadConnection(f.connections.open, isNotOpen)
	f.jump(isKnown)
	f.label(isNotOpen)
	f.loadConnection(f.connections.transient, f.denied())

	f.label(isKnown)
	f.wantOpenerAllowed()
	f.jump(allowed)
}

// identifyEcho completes the flowKey of a ping whose requests travel in the given direction.
func (f *filter) identifyEcho(requests direction) {
	f.fetch(4, 2)
	f.load(asm.R0, headerHalf(0))
	f.store(guestPort, asm.R0)
	f.store(peerPort, asm.R0)
	f.storeConstant(flowKind, kindEcho+int32(requests))
}

// trackFlow emits the code for asRequest and asReply.
func (f *filter) trackFlow() {
	const isPermitted, isNew = "permitted by a rule", "new flow"
	f.label(asRequest)
	f.jumpIfAllowed(f.direction, isPermitted)

	f.label(asReply)
	f.jumpIfAllowed(f.direction.opposite(), "may be a reply") // the rule that allowed the request may be gone
	f.jump(f.denied())
	f.label("may be a reply")
	f.lookUpLive(flowKey, f.denied())
	f.add(asm.JEq.Imm(asm.R1, int32(f.direction), f.denied()))
	f.renewFlow(f.direction.opposite())

	// A reply must not pass for a request, or it would keep the flow open after the removal of its rule.
	f.label(isPermitted)
	f.lookUpLive(flowKey, isNew)
	f.add(asm.JNE.Imm(asm.R1, int32(f.direction), allowed))
	f.renewFlow(f.direction)

	f.label(isNew)
	f.storeExpiry(flowLifetime, f.direction)
	f.update(f.flows, flowKey, flowValue.at)
	f.jump(allowed)
}

// entry points at the value that a lookup has found. The tags have been checked by then.
const entry = outerVLAN

// lookUpLive sets entry, and leaves the direction that began the flow in R1. It jumps to missing if the entry has expired.
func (f *filter) lookUpLive(key int16, missing string) {
	f.lookUp(f.flows, key, missing)
	f.add(asm.Mov.Reg(entry, asm.R0), asm.FnKtimeGetNs.Call(), asm.LoadMem(asm.R1, entry, 0, asm.DWord))
	f.add(asm.JGT.Reg(asm.R0, asm.R1, missing), asm.And.Imm(asm.R1, 1))
}

func (f *filter) renewFlow(begun direction) {
	f.storeExpiry(flowLifetime, begun)
	f.add(asm.StoreMem(entry, 0, asm.R0, asm.DWord))
	f.jump(allowed)
}

// storeExpiry computes a value of flowsMap, in R0 and in flowValue.
func (f *filter) storeExpiry(lifetime time.Duration, begun direction) {
	f.add(asm.FnKtimeGetNs.Call(), asm.LoadImm(asm.R1, int64(lifetime), asm.DWord), asm.Add.Reg(asm.R0, asm.R1))
	f.add(asm.And.Imm(asm.R0, ^1), asm.Or.Imm(asm.R0, int32(begun)))
	f.store(flowValue, asm.R0)
}
