package network

import "golang.org/x/sys/unix"

// snapLen is the number of bytes captured per frame, enough for the headers of a TCP segment.
const snapLen = 256

// sampleRate makes the packet filter capture one in sampleRate of the TCP segments without SYN, FIN
// or RST. The samples reveal connections whose handshake was not captured. The value must be a
// power of two.
const sampleRate = 32

// bpfRandomOffset is the ancillary offset from which a classic BPF program loads a random number.
// See filter.txt in the kernel documentation.
const bpfRandomOffset = 0xfffff000 + 56

// tcpFilter returns a classic BPF socket filter that accepts TCP segments: all of them, or only
// SYN, FIN and RST segments and a sample of the rest. Frames with VLAN tags or IPv6 extension
// headers are always accepted.
func tcpFilter(all bool) []unix.SockFilter {
	const accept, drop, sample, beginsOrEnds = "accept", "drop", "sample", flagSYN | flagFIN | flagRST
	segment4, segment6 := "IPv4 segment", "IPv6 segment"
	if all {
		segment4, segment6 = accept, accept
	}
	return assembleBPF([]bpfStep{
		{code: unix.BPF_LD | unix.BPF_H | unix.BPF_ABS, k: 12},
		{is: typeIPv6, yes: "IPv6"}, {is: typeVLAN, yes: accept}, {is: typeQinQ, yes: accept}, {is: typeIPv4, no: drop},
		{code: unix.BPF_LD | unix.BPF_B | unix.BPF_ABS, k: headerEthernet + 9},
		{is: protoTCP, yes: segment4, no: drop},
		{label: "IPv6", code: unix.BPF_LD | unix.BPF_B | unix.BPF_ABS, k: headerEthernet + 6},
		{is: protoTCP, yes: segment6}, {is: unix.IPPROTO_UDP, yes: drop}, {is: unix.IPPROTO_ICMPV6, yes: drop, no: accept},
		{label: "IPv4 segment", code: unix.BPF_LDX | unix.BPF_B | unix.BPF_MSH, k: headerEthernet},
		{code: unix.BPF_LD | unix.BPF_B | unix.BPF_IND, k: headerEthernet + 13},
		{has: beginsOrEnds, yes: accept, no: sample},
		{label: "IPv6 segment", code: unix.BPF_LD | unix.BPF_B | unix.BPF_ABS, k: headerEthernet + headerIPv6 + 13},
		{has: beginsOrEnds, yes: accept},
		{label: sample, code: unix.BPF_LD | unix.BPF_W | unix.BPF_ABS, k: bpfRandomOffset},
		{has: sampleRate - 1, yes: drop},
		{label: accept, code: unix.BPF_RET | unix.BPF_K, k: snapLen},
		{label: drop, code: unix.BPF_RET | unix.BPF_K},
	})
}

// bpfStep is one instruction of a classic BPF filter. A plain instruction sets the fields code and
// k. A comparison sets the field is or has, and jumps to the label in yes or no. An empty label
// means the next step.
type bpfStep struct {
	label   string
	code    uint16
	k       uint32
	is, has uint32
	yes, no string
}

func assembleBPF(steps []bpfStep) []unix.SockFilter {
	at := map[string]int{}
	for i, s := range steps {
		if s.label != "" {
			at[s.label] = i
		}
	}
	program := make([]unix.SockFilter, len(steps))
	for i, s := range steps {
		jump := func(label string) uint8 {
			if label == "" {
				return 0
			}
			return uint8(at[label] - i - 1)
		}
		program[i] = unix.SockFilter{Code: s.code, K: s.k, Jt: jump(s.yes), Jf: jump(s.no)}
		switch {
		case s.is != 0:
			program[i].Code, program[i].K = unix.BPF_JMP|unix.BPF_JEQ|unix.BPF_K, s.is
		case s.has != 0:
			program[i].Code, program[i].K = unix.BPF_JMP|unix.BPF_JSET|unix.BPF_K, s.has
		}
	}
	return program
}
