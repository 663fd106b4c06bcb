package testguest

import (
	"bytes"
	"cmp"
	"debug/elf"
	"encoding/binary"
	"errors"
	"fmt"
	"io"
	"slices"
)

// btfSection holds BPF type information (BTF). The guest does not use it, but would spend boot time
// parsing it.
const btfSection = ".BTF"

// unusedSections lists the kernel sections that the guest never reads.
var unusedSections = []string{btfSection, ".init.scratch"}

// stripKernel returns a copy of a vmlinux ELF file with only the sections that the guest needs. A
// third of Debian's kernel is padding, BSS and BTF. Size matters because the kernel is loaded at
// every boot and copied to the peer.
func stripKernel(kernel []byte) ([]byte, error) {
	in, err := elf.NewFile(bytes.NewReader(kernel))
	if err != nil {
		return nil, fmt.Errorf("what it holds is no ELF file: %w", err)
	}
	progs, err := requiredSegments(in)
	if err != nil {
		return nil, err
	}
	const page = 4096
	var header elf.Header64
	headerSize, progSize := binary.Size(header), binary.Size(elf.Prog64{})
	if err := binary.Read(bytes.NewReader(kernel), binary.LittleEndian, &header); err != nil {
		return nil, err
	}
	header.Phoff, header.Phnum, header.Shoff, header.Shnum, header.Shstrndx = uint64(headerSize), uint16(len(progs)), 0, 0, 0
	at := uint64(headerSize + progSize*len(progs))
	var heads, body bytes.Buffer
	if err := binary.Write(&heads, binary.LittleEndian, header); err != nil {
		return nil, err
	}
	for _, p := range progs {
		gap := -at % page
		body.Write(make([]byte, gap))
		at += gap
		head := elf.Prog64{Type: uint32(p.Type), Flags: uint32(p.Flags), Off: at, Vaddr: p.Vaddr, Paddr: p.Paddr, Filesz: p.Filesz, Memsz: p.Filesz, Align: p.Align}
		if err := binary.Write(&heads, binary.LittleEndian, head); err != nil {
			return nil, err
		}
		if _, err := io.Copy(&body, p.ReaderAt.(io.Reader)); err != nil {
			return nil, err
		}
		at += p.Filesz
	}
	return append(heads.Bytes(), body.Bytes()...), nil
}

// requiredSegments returns one segment for each section that must be in memory at boot, plus the
// note segments, which contain the PVH entry point.
func requiredSegments(in *elf.File) (progs []*elf.Prog, err error) {
	for _, p := range in.Progs {
		if p.Type == elf.PT_NOTE {
			progs = append(progs, &elf.Prog{ProgHeader: p.ProgHeader, ReaderAt: io.NewSectionReader(p, 0, int64(p.Filesz))})
		}
		if p.Type != elf.PT_LOAD {
			continue
		}
		for _, s := range in.Sections {
			within := s.Offset >= p.Off && s.Offset+s.Size <= p.Off+p.Filesz
			if s.Flags&elf.SHF_ALLOC == 0 || s.Type == elf.SHT_NOBITS || s.Size == 0 || !within || slices.Contains(unusedSections, s.Name) {
				continue
			}
			head := p.ProgHeader
			head.Vaddr, head.Paddr, head.Filesz, head.Align = s.Addr, p.Paddr+s.Offset-p.Off, s.Size, 1
			progs = append(progs, &elf.Prog{ProgHeader: head, ReaderAt: io.NewSectionReader(s, 0, int64(s.Size))})
		}
	}
	slices.SortStableFunc(progs, func(a, b *elf.Prog) int { return cmp.Compare(a.Paddr, b.Paddr) })
	if len(progs) == 0 {
		return nil, errors.New("the kernel loads nothing")
	}
	return progs, nil
}

// signatureMagic ends a signed module. It follows the signature, which follows the module's ELF
// data.
var signatureMagic = []byte("~Module signature appended~\n")

// stripModule removes a kernel module's signature and hides its BTF section, to shorten the boot.
// The guest would hash a signed module only to find that it lacks the key to verify the signature.
func stripModule(module []byte) ([]byte, error) {
	const info = 12 // size of struct module_signature, which ends with the signature length
	if rest, ok := bytes.CutSuffix(module, signatureMagic); ok && len(rest) > info {
		length := int(binary.BigEndian.Uint32(rest[len(rest)-4:]))
		if length > len(rest)-info {
			return nil, errors.New("its signature is longer than itself")
		}
		module = rest[:len(rest)-info-length]
	}
	in, err := elf.NewFile(bytes.NewReader(module))
	if err != nil {
		return nil, err
	}
	module = bytes.Clone(module)
	for _, s := range in.Sections {
		if s.Type != elf.SHT_STRTAB || s.Name != ".shstrtab" {
			continue
		}
		// The kernel finds the BTF section by name, so renaming the section hides it.
		names := module[s.Offset : s.Offset+s.Size]
		if at := bytes.Index(names, []byte("\x00"+btfSection+"\x00")); at >= 0 {
			names[at+1] = '-'
		}
	}
	return module, nil
}
