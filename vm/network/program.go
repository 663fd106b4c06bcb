package network

import (
	"encoding/binary"
	"fmt"
	"net"
	"net/netip"

	"github.com/cilium/ebpf"
	"github.com/cilium/ebpf/asm"
)

// tcPass and tcDrop are the tc actions TC_ACT_UNSPEC and TC_ACT_SHOT. A frame that passes continues
// to the next filter.
const tcPass, tcDrop = -1, 2

// These are the offsets of mark, vlan_present, vlan_tci and vlan_proto in struct __sk_buff. The kernel keeps
// the outer VLAN tag there, not in the frame.
const atMark, atTagged, atTag, atTagType = 8, 20, 24, 28

// program builds an eBPF program that only jumps forward. R6 holds the context.
type program struct {
	code          asm.Instructions
	targets       map[string]bool // the labels to which the code jumps
	isUnreachable bool            // at the end of the code
	labels        int
}

func newProgram() *program {
	return &program{code: asm.Instructions{asm.Mov.Reg(asm.R6, asm.R1)}, targets: map[string]bool{}}
}

func constantProgram(action int32) asm.Instructions {
	return asm.Instructions{asm.Mov.Imm(asm.R0, action), asm.Return()}
}

// redirectProgram returns a program that redirects every frame to the egress of another link.
func redirectProgram(link int) asm.Instructions {
	return asm.Instructions{asm.Mov.Imm(asm.R1, int32(link)), asm.Mov.Imm(asm.R2, 0), asm.FnRedirect.Call(), asm.Return()}
}

// add appends instructions. It omits those that cannot be reached, because the kernel would reject them.
func (p *program) add(lines ...asm.Instruction) {
	for _, line := range lines {
		if p.isUnreachable {
			return
		}
		p.code = append(p.code, line)
		p.targets[line.Reference()] = true
		jump := line.OpCode.JumpOp()
		p.isUnreachable = jump == asm.Ja || jump == asm.Exit
	}
}

// label marks the target of earlier jumps. It overwrites R0.
func (p *program) label(name string) {
	if p.targets[name] {
		p.isUnreachable = false
		p.add(asm.Mov.Imm(asm.R0, 0).WithSymbol(name))
	}
}

func (p *program) newLabel() string {
	p.labels++
	return fmt.Sprint("label ", p.labels)
}

func (p *program) jump(to string) { p.add(asm.Ja.Label(to)) }

// A field is a place on a program's stack.
type field struct {
	at   int16
	size asm.Size
}

func (p *program) load(to asm.Register, f field) { p.add(asm.LoadMem(to, asm.RFP, f.at, f.size)) }

// loadNumber loads a field that is in network byte order.
func (p *program) loadNumber(to asm.Register, f field) {
	p.load(to, f)
	p.add(asm.HostTo(asm.BE, to, f.size))
}

func (p *program) store(f field, from asm.Register) { p.add(asm.StoreMem(asm.RFP, f.at, from, f.size)) }

func (p *program) storeConstant(f field, value int32) {
	p.add(asm.Mov.Imm(asm.R0, value))
	p.store(f, asm.R0)
}

// jumpIf jumps if a field has one of the values.
func (p *program) jumpIf(f field, to string, values ...int32) {
	p.load(asm.R0, f)
	for _, value := range values {
		p.add(asm.JEq.Imm(asm.R0, value, to))
	}
}

func (p *program) jumpUnless(f field, to string, value int32) {
	p.load(asm.R0, f)
	p.add(asm.JNE.Imm(asm.R0, value, to))
}

// jumpIfAny jumps if a field has one of the bits.
func (p *program) jumpIfAny(f field, to string, bits int32) {
	p.load(asm.R0, f)
	p.add(asm.JSet.Imm(asm.R0, bits, to))
}

// copyWords copies a multiple of four bytes on the stack.
func (p *program) copyWords(to, from, size int16) {
	for i := int16(0); i < size; i += 4 {
		p.load(asm.R0, field{from + i, asm.Word})
		p.store(field{to + i, asm.Word}, asm.R0)
	}
}

// clearStack zeroes a multiple of eight bytes.
func (p *program) clearStack(at, size int16) {
	p.add(asm.Mov.Imm(asm.R0, 0))
	for i := int16(0); i < size; i += 8 {
		p.store(field{at + i, asm.DWord}, asm.R0)
	}
}

func (p *program) pointAt(register asm.Register, at int16) {
	p.add(asm.Mov.Reg(register, asm.RFP), asm.Add.Imm(register, int32(at)))
}

// wantBits jumps to otherwise unless the stack has the leading bits of value at the given place.
func (p *program) wantBits(at int16, value []byte, bits int, otherwise string) {
	mask := net.CIDRMask(bits, 128)
	padded := make([]byte, len(mask))
	copy(padded, value)

	for i := 0; i*8 < bits; i += 4 {
		wordMask := binary.NativeEndian.Uint32(mask[i:])
		p.load(asm.R0, field{at + int16(i), asm.Word})
		if bits-i*8 < 32 {
			p.add(asm.And.Imm32(asm.R0, int32(wordMask)))
		}
		p.add(asm.JNE.Imm32(asm.R0, int32(binary.NativeEndian.Uint32(padded[i:])&wordMask), otherwise))
	}
}

// jumpIfWithin jumps if the address at the given place lies in one of the prefixes. bits selects the address family: 32 or 128.
func (p *program) jumpIfWithin(at int16, bits int, prefixes []netip.Prefix, to string) {
	for _, prefix := range prefixes {
		if prefix.Addr().BitLen() == bits {
			next := p.newLabel()
			p.wantBits(at, prefix.Addr().AsSlice(), prefix.Bits(), next)
			p.jump(to)
			p.label(next)
		}
	}
}

func mustPrefixes(texts ...string) (prefixes []netip.Prefix) {
	for _, text := range texts {
		prefixes = append(prefixes, netip.MustParsePrefix(text))
	}
	return prefixes
}

func singlePrefixes(addresses []netip.Addr) (prefixes []netip.Prefix) {
	for _, address := range addresses {
		prefixes = append(prefixes, netip.PrefixFrom(address, address.BitLen()))
	}
	return prefixes
}

// lookUp leaves in R0 a pointer to the value for the key at the given place, or jumps to missing.
func (p *program) lookUp(table *ebpf.Map, key int16, missing string) {
	p.add(asm.LoadMapPtr(asm.R1, table.FD()))
	p.pointAt(asm.R2, key)
	p.add(asm.FnMapLookupElem.Call(), asm.JEq.Imm(asm.R0, 0, missing))
}

// update stores a value, which is on the stack like its key.
func (p *program) update(table *ebpf.Map, key, value int16) {
	p.add(asm.LoadMapPtr(asm.R1, table.FD()))
	p.pointAt(asm.R2, key)
	p.pointAt(asm.R3, value)
	p.add(asm.Mov.Imm(asm.R4, 0), asm.FnMapUpdateElem.Call())
}

func (p *program) remove(table *ebpf.Map, key int16) {
	p.add(asm.LoadMapPtr(asm.R1, table.FD()))
	p.pointAt(asm.R2, key)
	p.add(asm.FnMapDeleteElem.Call())
}

// inheritMap opens the map of that description which one of the programs uses, or else creates one.
func inheritMap(spec *ebpf.MapSpec, programs []ebpf.ProgramID) (*ebpf.Map, error) {
	for _, id := range programs {
		if found := findMap(spec, id); found != nil {
			return found, nil
		}
	}
	return ebpf.NewMap(spec)
}

// findMap returns nil if the program uses no such map, or is gone.
func findMap(spec *ebpf.MapSpec, id ebpf.ProgramID) *ebpf.Map {
	info, err := programInfo(id)
	if err != nil {
		return nil
	}

	ids, _ := info.MapIDs()
	for _, id := range ids {
		candidate, err := ebpf.NewMapFromID(id)
		if err != nil {
			continue
		}
		described, err := candidate.Info()
		if err == nil && described.Name == spec.Name && spec.Compatible(candidate) == nil {
			return candidate
		}
		_ = candidate.Close()
	}
	return nil
}

func programInfo(id ebpf.ProgramID) (*ebpf.ProgramInfo, error) {
	loaded, err := ebpf.NewProgramFromID(id)
	if err != nil {
		return nil, err
	}
	defer loaded.Close()
	return loaded.Info()
}
