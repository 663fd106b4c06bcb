package testguest

import (
	"bytes"
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"slices"
)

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
