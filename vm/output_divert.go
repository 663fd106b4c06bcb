package vm

import (
	"encoding/binary"
	"errors"
	"net"
	"os"

	"golang.org/x/sys/unix"

	"vmctl/vm/network"
)

// divertPort is the framePort of a NIC whose frames the kernel diverts; see network.Divert.
type divertPort struct {
	*os.File
	readBuf []byte
}

func openDivertPort(tap string) (framePort, error) {
	file, err := network.Divert(tap)
	if err != nil {
		return nil, err
	}
	return &divertPort{File: file, readBuf: make([]byte, maxFrameSize)}, nil
}

func (p *divertPort) read(fd uintptr, deliver func(frame []byte)) error {
	n, err := unix.Read(int(fd), p.readBuf[frameHeaderSize:])
	if errors.Is(err, unix.EINVAL) { // the kernel could not describe this frame's offloads, and has dropped it
		return nil
	}
	if err != nil {
		return err
	}
	if frameHeaderSize+n < len(p.readBuf) { // a frame that fills the buffer was cut short
		binary.BigEndian.PutUint32(p.readBuf, uint32(n))
		binary.BigEndian.PutUint32(p.readBuf[4:], network.DivertVnetHeaderSize)
		deliver(p.readBuf[:frameHeaderSize+n])
	}
	return nil
}

// write drops a frame that the kernel rejects or has no memory for, as the guest's own tap would.
func (p *divertPort) write(batches net.Buffers) error {
	for _, rest := range batches {
		for len(rest) > 0 {
			size := frameHeaderSize + binary.BigEndian.Uint32(rest)
			_, err := p.Write(rest[frameHeaderSize:size])
			if err != nil && !errors.Is(err, unix.EINVAL) && !errors.Is(err, unix.ENOMEM) && !errors.Is(err, unix.ENOBUFS) {
				return err
			}
			rest = rest[size:]
		}
	}
	return nil
}

func (p *divertPort) isFlushed() bool { return true }
