package testguest

import (
	"bytes"
	"cmp"
	"context"
	"debug/elf"
	"encoding/binary"
	"errors"
	"fmt"
	"io"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
)

// kernel holds Debian's cloud kernel and the modules that the guest loads.
type kernel struct {
	image   string
	modules []string // paths, in load order
}

// moduleNames lists the modules that the guest needs. moduleFiles resolves their dependencies.
var moduleNames = []string{
	"virtio_pci", "virtio_blk", "virtio_net", "virtio_console", "virtio_rng", "pvpanic-pci", "ext4", "button", "evdev", "softdog", "virtio_balloon",
}

// fetchKernel downloads and extracts the kernel that the linux-image-cloud-amd64 metapackage
// selects.
func fetchKernel(ctx context.Context, dir string) (k kernel, err error) {
	if err := os.MkdirAll(dir, 0o755); err != nil {
		return k, err
	}
	name, err := kernelPackage(ctx)
	if err != nil {
		return k, err
	}
	if err := run(ctx, dir, nil, "apt-get", "download", "-q", name); err != nil {
		return k, err
	}
	debs, err := filepath.Glob(filepath.Join(dir, "*.deb"))
	if err != nil || len(debs) != 1 {
		return k, fmt.Errorf("download %s: %d packages arrived: %w", name, len(debs), err)
	}
	root := filepath.Join(dir, "root")
	if err := run(ctx, "", nil, "dpkg-deb", "-x", debs[0], root); err != nil {
		return k, err
	}
	version := strings.TrimPrefix(name, "linux-image-")
	k.image = filepath.Join(root, "boot", "vmlinuz-"+version)
	if err := run(ctx, "", nil, "depmod", "-b", root, version); err != nil {
		return k, err
	}
	k.modules, err = moduleFiles(ctx, root, version)
	return k, err
}

// kernelPackage returns the name of the package that linux-image-cloud-amd64 depends on. If the
// lookup fails it runs apt-get update and retries, because a new machine has no package lists.
func kernelPackage(ctx context.Context) (string, error) {
	for _, update := range []bool{false, true} {
		if update {
			if err := run(ctx, "", nil, "apt-get", "update", "-q"); err != nil {
				return "", err
			}
		}
		out, err := output(ctx, "", nil, "apt-cache", "depends", "--important", "linux-image-cloud-amd64")
		if err != nil && update {
			return "", err
		}
		for _, field := range strings.Fields(string(out)) {
			if strings.HasPrefix(field, "linux-image-") && strings.HasSuffix(field, "-cloud-amd64") && field != "linux-image-cloud-amd64" {
				return field, nil
			}
		}
	}
	return "", errors.New("package linux-image-cloud-amd64 is not in the package lists")
}

// moduleFiles returns the paths of the modules, each after its dependencies. Modules built into the
// kernel have no file.
func moduleFiles(ctx context.Context, root, version string) (files []string, err error) {
	seen := map[string]bool{}
	for _, module := range moduleNames {
		out, err := output(ctx, "", nil, "modprobe", "-d", root, "-S", version, "--show-depends", module)
		if err != nil {
			return nil, fmt.Errorf("find module %s: %w", module, err)
		}
		for _, line := range strings.Split(string(out), "\n") {
			if fields := strings.Fields(line); len(fields) > 1 && fields[0] == "insmod" && !seen[fields[1]] {
				seen[fields[1]] = true
				files = append(files, fields[1])
			}
		}
	}
	return files, nil
}

// compressionFormats lists the supported kernel compression formats: the magic number, the command
// that decompresses standard input, and the number of bytes that the kernel build appends to the
// stream.
var compressionFormats = []struct {
	magic       string
	program     []string
	trailerSize int
}{
	{"\x02\x21\x4c\x18", []string{"lz4", "-d", "-c"}, 4},
	{"\xfd7zXZ\x00", []string{"xz", "-d", "-c"}, 4},
	{"\x1f\x8b", []string{"gzip", "-d", "-c"}, 0},
}

// unpackKernel extracts and strips the vmlinux in a bzImage and writes it to path. QEMU boots the
// result through its PVH entry point. Decompressing in the emulated guest would take a fifth of the
// boot time. A bzImage with an unknown compression format is copied unchanged.
func unpackKernel(ctx context.Context, bzImage, path string) error {
	image, err := os.ReadFile(bzImage)
	if err != nil {
		return err
	}
	payload, err := payloadOf(image)
	if err != nil {
		return fmt.Errorf("unpack kernel %s: %w", bzImage, err)
	}
	for _, p := range compressionFormats {
		if !bytes.HasPrefix(payload, []byte(p.magic)) {
			continue
		}
		cmd := exec.CommandContext(ctx, p.program[0], p.program[1:]...)
		cmd.Stdin = bytes.NewReader(payload[:len(payload)-p.trailerSize])
		kernel, err := cmd.Output()
		if err == nil {
			kernel, err = stripKernel(kernel)
		}
		if err != nil {
			return fmt.Errorf("unpack kernel %s with %s: %w", bzImage, p.program[0], err)
		}
		return os.WriteFile(path, kernel, 0o644)
	}
	return os.WriteFile(path, image, 0o644)
}

// payloadOf returns the compressed kernel in a bzImage of boot protocol 2.08 or later. See the
// kernel's Documentation/arch/x86/boot.rst.
func payloadOf(image []byte) ([]byte, error) {
	const sectors, signature, version, offset = 0x1f1, 0x202, 0x206, 0x248
	if len(image) < offset+8 || !slices.Equal(image[signature:signature+4], []byte("HdrS")) || binary.LittleEndian.Uint16(image[version:]) < 0x208 {
		return nil, errors.New("it is no bzImage")
	}
	setup := uint64(image[sectors])
	if setup == 0 {
		setup = 4
	}
	from := (setup+1)*512 + uint64(binary.LittleEndian.Uint32(image[offset:]))
	length := uint64(binary.LittleEndian.Uint32(image[offset+4:]))
	if length < 8 || from+length > uint64(len(image)) {
		return nil, errors.New("its payload is not within the file")
	}
	return image[from : from+length], nil
}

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
		head := elf.Prog64{
			Type: uint32(p.Type), Flags: uint32(p.Flags), Off: at,
			Vaddr: p.Vaddr, Paddr: p.Paddr, Filesz: p.Filesz, Memsz: p.Filesz, Align: p.Align,
		}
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
