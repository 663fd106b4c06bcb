package lab

import (
	"errors"
	"fmt"
	"math/rand/v2"
	"os"
)

// bootCode is a boot sector, which the BIOS loads at 0x7c00. It writes the NUL-terminated text that
// follows the code to the first serial port, and halts.
var bootCode = []byte{
	0x31, 0xc0, // xor ax, ax
	0x8e, 0xd8, // mov ds, ax
	0xbe, 0x21, 0x7c, // mov si, text
	0xac,       // next: lodsb
	0x84, 0xc0, // test al, al
	0x74, 0x12, // jz end
	0x88, 0xc3, // mov bl, al
	0xba, 0xfd, 0x03, // mov dx, 0x3fd
	0xec,       // wait: in al, dx
	0xa8, 0x20, // test al, 0x20
	0x74, 0xfb, // jz wait
	0xba, 0xf8, 0x03, // mov dx, 0x3f8
	0x88, 0xd8, // mov al, bl
	0xee,       // out dx, al
	0xeb, 0xe9, // jmp next
	0xf4,       // end: hlt
	0xeb, 0xfd, // jmp end
}

// WriteBootDisk creates a raw image that boots on any BIOS, prints the given message on the serial
// port and halts. The first 2 MiB hold data and the rest is a hole.
func WriteBootDisk(path, serialMessage string, size int64) (err error) {
	const data = 2 << 20
	if len(bootCode)+len(serialMessage)+1 > 440 || size < data {
		return fmt.Errorf("a text of %d bytes does not fit into a first sector, or the disk is too small", len(serialMessage))
	}
	start := make([]byte, data)
	_, _ = rand.NewChaCha8([32]byte{7}).Read(start[512:])
	copy(start[copy(start, bootCode):], serialMessage)
	start[510], start[511] = 0x55, 0xaa
	file, err := os.Create(path)
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, file.Close()) }()
	if _, err := file.Write(start); err != nil {
		return err
	}
	return file.Truncate(size)
}
