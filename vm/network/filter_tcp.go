package network

import (
	"github.com/cilium/ebpf"
	"github.com/cilium/ebpf/asm"
)

// A NIC's TCP connections are in two tables, so that those which come and go do not displace an idle one. The key is a flowKey.
// The value is the time of the last change, with the bits below in its lowest byte.
var (
	openMap = &ebpf.MapSpec{Name: "vmctl_open", Type: ebpf.LRUHash, KeySize: flowKeySize, ValueSize: 8, MaxEntries: 16384}
	// transientMap has the connections that are being opened, and those that have ended.
	transientMap = &ebpf.MapSpec{Name: "vmctl_transient", Type: ebpf.LRUHash, KeySize: flowKeySize, ValueSize: 8, MaxEntries: 8192}
	// changesMap counts the changes of both, so that they are read only when necessary.
	changesMap = &ebpf.MapSpec{Name: "vmctl_changes", Type: ebpf.Array, KeySize: 4, ValueSize: 8, MaxEntries: 1}
)

// The bits of a connection's state.
const (
	openerBit = 1 << iota // the direction of its SYN
	inboundFINBit
	outboundFINBit
	strayBit // a segment has passed in a direction without rules, but the tap has seen no SYN

	bothFINBits = inboundFINBit | outboundFINBit
	stateBits   = 0xff
)

// checkTCP judges a segment by the rules of the direction that opened its connection. A NIC without rules follows its
// connections too, so that its first rules apply to them.
func (f *filter) checkTCP() {
	const isSYN, opens, continues = "SYN", "opens a connection", "continues a connection"
	const isNotOpen, isUnknown = "connection is not open", "unknown connection"
	f.load(asm.R0, tcpBits)
	f.add(asm.JSet.Imm(asm.R0, flagACK, continues), asm.JSet.Imm(asm.R0, flagSYN, isSYN), asm.JSet.Imm(asm.R0, flagRST, continues))
	f.jumpIfAllowed(f.direction, allowed)
	f.jump(f.denied())

	f.label(isSYN)
	f.jumpIfAllowed(f.direction, opens)
	f.jump(f.denied())
	f.label(opens)
	f.storeConstant(flowValue, int32(f.direction))
	f.makeTransient()

	f.label(continues)
	f.loadConnection(f.connections.open, isNotOpen)
	f.wantOpenerAllowed()
	f.followOpen()

	f.label(isNotOpen)
	f.loadConnection(f.connections.transient, isUnknown)
	f.followTransient(isUnknown)

	f.label(isUnknown)
	f.checkUnknown()
}

// loadConnection copies the state of the packet's connection to flowValue.
func (f *filter) loadConnection(table *ebpf.Map, missing string) {
	f.lookUp(table, flowKey, missing)
	f.add(asm.LoadMem(asm.R0, asm.R0, 0, asm.DWord))
	f.store(flowValue, asm.R0)
}

// wantOpenerAllowed denies the packet unless the rules still let its flow begin in the direction that flowValue has.
func (f *filter) wantOpenerAllowed() {
	isOutbound, good := f.newLabel(), f.newLabel()
	f.jumpIfAny(flowValue, isOutbound, openerBit)
	f.jumpIfAllowed(inbound, good)
	f.jump(f.denied())

	f.label(isOutbound)
	f.jumpIfAllowed(outbound, good)
	f.jump(f.denied())
	f.label(good)
}

// followOpen notices the end of a connection.
func (f *filter) followOpen() {
	const hasFIN, ends = "FIN", "connection ends"
	f.jumpIfAny(tcpBits, ends, flagRST)
	f.jumpIfAny(tcpBits, hasFIN, flagFIN)
	f.jump(allowed)

	f.label(hasFIN)
	f.load(asm.R0, flowValue)
	f.add(asm.Or.Imm(asm.R0, inboundFINBit<<f.direction))
	f.store(flowValue, asm.R0)
	f.add(asm.And.Imm(asm.R0, bothFINBits), asm.JEq.Imm(asm.R0, bothFINBits, ends))
	f.update(f.connections.open, flowKey, flowValue.at)
	f.jump(allowed)

	f.label(ends)
	f.makeTransient()
}

// followTransient notices that a handshake is complete, or that the recipient of a reset has ignored it. A stray segment may
// only be answered with a reset, which tells its sender that the connection is gone.
func (f *filter) followTransient(isUnknown string) {
	const isKnown = "known connection"
	f.jumpIfAny(tcpBits, isKnown, flagRST)
	f.jumpIfAny(flowValue, isUnknown, strayBit)

	f.label(isKnown)
	f.wantOpenerAllowed()
	f.jumpIfAny(tcpBits, allowed, flagSYN|flagRST|flagFIN)
	f.load(asm.R0, flowValue)
	f.add(asm.And.Imm(asm.R0, bothFINBits), asm.JEq.Imm(asm.R0, bothFINBits, allowed))
	f.update(f.connections.open, flowKey, flowValue.at)
	f.countChange()
}

// checkUnknown judges a segment whose SYN no tap has seen, or whose entry was displaced. A rule for its own direction names
// its recipient as the server. A direction without rules says nothing about who has opened it.
func (f *filter) checkUnknown() {
	const hasRule = "unknown, but has a rule"
	switch {
	case f.policy(f.direction).IsFiltered:
		f.jumpIfAllowed(f.direction, hasRule)
		f.jump(f.denied())
		f.label(hasRule)
		f.storeConstant(flowValue, int32(f.direction))
		f.makeTransient()
	case f.hasFirewall():
		f.storeConstant(flowValue, int32(f.direction)|strayBit)
		f.update(f.connections.transient, flowKey, flowValue.at)
	}
	f.jump(allowed)
}

// makeTransient stores the state in flowValue, and allows the segment.
func (f *filter) makeTransient() {
	f.add(asm.FnKtimeGetNs.Call(), asm.And.Imm(asm.R0, ^stateBits))
	f.load(asm.R1, flowValue)
	f.add(asm.And.Imm(asm.R1, stateBits), asm.Or.Reg(asm.R0, asm.R1))
	f.store(flowValue, asm.R0)
	f.update(f.connections.transient, flowKey, flowValue.at)
	f.remove(f.connections.open, flowKey)
	f.countChange()
}

// countChange also allows the segment.
func (f *filter) countChange() {
	f.add(asm.LoadMapValue(asm.R1, f.connections.changes.FD(), 0), asm.Mov.Imm(asm.R0, 1), asm.StoreXAdd(asm.R1, asm.R0, asm.DWord))
	f.jump(allowed)
}

// watchConnections is the firewall of a NIC without rules.
func (f *filter) watchConnections() {
	f.jumpIf(fragment, accept, laterFragment)
	f.jumpUnless(flowProtocol, accept, int32(protoTCP))
	f.checkTCP()
	f.label(allowed)
}
