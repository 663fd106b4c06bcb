package convert

import (
	"bufio"
	"errors"
	"fmt"
	"io"

	"github.com/klauspost/compress/zstd"
	"github.com/zeebo/blake3"
)

// P2VClient copies the disks of a running machine by sending requests to its P2VServer.
type Client struct {
	in  *bufio.Reader
	out *bufio.Writer
}

// NewP2VClient returns a client that reads a P2VServer's responses from in and writes requests to
// out.
func NewClient(in io.Reader, out io.Writer) *Client {
	return &Client{bufio.NewReaderSize(in, 1<<20), bufio.NewWriterSize(out, 1<<20)}
}

func (c *Client) ask(q request, sums []physicalSum) error {
	if err := writeJSON(c.out, q); err != nil {
		return err
	}
	for i := range sums {
		if _, err := c.out.Write(sums[i][:]); err != nil {
			return err
		}
	}
	return c.out.Flush()
}

func (c *Client) answer() (a answer, err error) {
	if err := readJSON(c.in, &a); err != nil {
		return a, fmt.Errorf("the connection to the machine has ended: %w", err)
	}
	return a, a.err()
}

// Describe returns the hardware and operating system of the remote machine.
func (c *Client) Describe() (Machine, error) {
	if err := c.ask(request{Do: doDescribe}, nil); err != nil {
		return Machine{}, err
	}
	a, err := c.answer()
	if err == nil && a.Machine == nil {
		err = errors.New("the machine says nothing of itself")
	}
	if err != nil {
		return Machine{}, err
	}
	return *a.Machine, nil
}

// Freeze freezes the file systems on a disk until Thaw is called.
func (c *Client) Freeze(disk string) error { return c.do(request{Do: doFreeze, Disk: disk}) }

// Thaw thaws all frozen file systems.
func (c *Client) Thaw() error { return c.do(request{Do: doThaw}) }

func (c *Client) do(q request) error {
	if err := c.ask(q, nil); err != nil {
		return err
	}
	_, err := c.answer()
	return err
}

// DiskCopy tracks the incremental copy of one physical disk.
type Copy struct {
	disk PhysicalDisk
	to   io.WriterAt
	sums []physicalSum // of the blocks copied so far; nil before the first pass
}

// NewDiskCopy returns a copy of disk into to, which must be of the same size and zeroed.
func NewCopy(disk PhysicalDisk, to io.WriterAt) *Copy { return &Copy{disk: disk, to: to} }

// CopyPass copies the blocks that differ from the local copy, and returns the number of bytes
// copied. onProgress receives the approximate offset reached and the bytes copied so far.
func (c *Client) Pass(p *Copy, tell func(at, bytes int64)) (bytes int64, err error) {
	if err := c.ask(request{Do: doSend, Disk: p.disk.Path, Sums: len(p.sums)}, p.sums); err != nil {
		return 0, err
	}
	if p.sums == nil {
		p.sums = make([]physicalSum, (p.disk.Size+physicalBlock-1)/physicalBlock)
		for i := range p.sums {
			p.sums[i] = blake3.Sum256(empty[:min(physicalBlock, p.disk.Size-int64(i)*physicalBlock)])
		}
	}
	unpack, err := zstd.NewReader(nil, zstd.WithDecoderMaxMemory(4*physicalBlock), zstd.WithDecoderConcurrency(1))
	if err != nil {
		return 0, err
	}
	defer unpack.Close()
	packed, plain := make([]byte, physicalBlock), make([]byte, 0, physicalBlock)
	for {
		head, err := readPiece(c.in)
		if err != nil {
			return bytes, fmt.Errorf("the connection to the machine has ended: %w", err)
		}
		if head.Offset < 0 {
			break
		}
		if head.Offset%physicalBlock != 0 || head.Offset >= p.disk.Size || int64(head.Length) != min(physicalBlock, p.disk.Size-head.Offset) || head.Packed > head.Length {
			return bytes, errors.New("the machine sends something that is not on its disk")
		}
		if _, err := io.ReadFull(c.in, packed[:head.Packed]); err != nil {
			return bytes, fmt.Errorf("the connection to the machine has ended: %w", err)
		}
		content := packed[:head.Packed]
		switch head.Packed {
		case head.Length:
		case 0:
			content = empty[:head.Length]
		default:
			if content, err = unpack.DecodeAll(content, plain[:0]); err != nil || len(content) != int(head.Length) {
				return bytes, errors.Join(errors.New("what the machine sends is damaged"), err)
			}
		}
		if _, err := p.to.WriteAt(content, head.Offset); err != nil {
			return bytes, err
		}
		p.sums[head.Offset/physicalBlock] = blake3.Sum256(content)
		bytes += int64(head.Length)
		tell(head.Offset, bytes)
	}
	_, err = c.answer()
	return bytes, err
}
