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
type P2VClient struct {
	in  *bufio.Reader
	out *bufio.Writer
}

// NewP2VClient returns a client that reads a P2VServer's responses from in and writes requests to
// out.
func NewP2VClient(in io.Reader, out io.Writer) *P2VClient {
	return &P2VClient{bufio.NewReaderSize(in, 1<<20), bufio.NewWriterSize(out, 1<<20)}
}

func (c *P2VClient) sendRequest(q p2vRequest, sums []blockSum) error {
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

func (c *P2VClient) readResponse() (a p2vResponse, err error) {
	if err := readJSON(c.in, &a); err != nil {
		return a, fmt.Errorf("the connection to the machine was lost: %w", err)
	}
	return a, a.err()
}

// DescribeMachine returns the hardware and operating system of the remote machine.
func (c *P2VClient) DescribeMachine() (PhysicalMachine, error) {
	if err := c.sendRequest(p2vRequest{Do: opDescribe}, nil); err != nil {
		return PhysicalMachine{}, err
	}
	a, err := c.readResponse()
	if err == nil && a.Machine == nil {
		err = errors.New("the machine sent no description of itself")
	}
	if err != nil {
		return PhysicalMachine{}, err
	}
	return *a.Machine, nil
}

// FreezeFileSystems freezes the file systems on a disk until ThawFileSystems is called.
func (c *P2VClient) FreezeFileSystems(disk string) error {
	return c.call(p2vRequest{Do: opFreeze, Disk: disk})
}

// ThawFileSystems thaws all frozen file systems.
func (c *P2VClient) ThawFileSystems() error { return c.call(p2vRequest{Do: opThaw}) }

func (c *P2VClient) call(q p2vRequest) error {
	if err := c.sendRequest(q, nil); err != nil {
		return err
	}
	_, err := c.readResponse()
	return err
}

// IncrementalDiskCopy tracks the incremental copy of one physical disk.
type IncrementalDiskCopy struct {
	disk PhysicalDisk
	to   io.WriterAt
	sums []blockSum // checksums of the blocks copied so far; nil before the first pass
}

// NewIncrementalDiskCopy prepares the incremental copy of disk to target, which must be of the same
// size and zeroed.
func NewIncrementalDiskCopy(disk PhysicalDisk, target io.WriterAt) *IncrementalDiskCopy {
	return &IncrementalDiskCopy{disk: disk, to: target}
}

// CopyChangedBlocks copies the blocks that differ from the local copy, and returns the number of
// bytes copied. onProgress receives the approximate offset reached and the bytes copied so far.
func (c *P2VClient) CopyChangedBlocks(diskCopy *IncrementalDiskCopy, onProgress func(at, bytes int64)) (bytes int64, err error) {
	if err := c.sendRequest(p2vRequest{Do: opSend, Disk: diskCopy.disk.Path, Sums: len(diskCopy.sums)}, diskCopy.sums); err != nil {
		return 0, err
	}
	if diskCopy.sums == nil {
		diskCopy.sums = make([]blockSum, (diskCopy.disk.Size+p2vBlockSize-1)/p2vBlockSize)
		for i := range diskCopy.sums {
			diskCopy.sums[i] = blake3.Sum256(zeroBlock[:min(p2vBlockSize, diskCopy.disk.Size-int64(i)*p2vBlockSize)])
		}
	}
	decoder, err := zstd.NewReader(nil, zstd.WithDecoderMaxMemory(4*p2vBlockSize), zstd.WithDecoderConcurrency(1))
	if err != nil {
		return 0, err
	}
	defer decoder.Close()
	compressed, decoded := make([]byte, p2vBlockSize), make([]byte, 0, p2vBlockSize)
	for {
		head, err := readBlockHeader(c.in)
		if err != nil {
			return bytes, fmt.Errorf("the connection to the machine was lost: %w", err)
		}
		if head.Offset < 0 {
			break
		}
		if head.Offset%p2vBlockSize != 0 || head.Offset >= diskCopy.disk.Size ||
			int64(head.Length) != min(p2vBlockSize, diskCopy.disk.Size-head.Offset) || head.EncodedLength > head.Length {
			return bytes, errors.New("the machine sent a block that does not fit its disk")
		}
		if _, err := io.ReadFull(c.in, compressed[:head.EncodedLength]); err != nil {
			return bytes, fmt.Errorf("the connection to the machine was lost: %w", err)
		}
		content := compressed[:head.EncodedLength]
		switch head.EncodedLength {
		case head.Length:
		case 0:
			content = zeroBlock[:head.Length]
		default:
			if content, err = decoder.DecodeAll(content, decoded[:0]); err != nil || len(content) != int(head.Length) {
				return bytes, errors.Join(errors.New("the machine sent a damaged block"), err)
			}
		}
		if _, err := diskCopy.to.WriteAt(content, head.Offset); err != nil {
			return bytes, err
		}
		diskCopy.sums[head.Offset/p2vBlockSize] = blake3.Sum256(content)
		bytes += int64(head.Length)
		onProgress(head.Offset, bytes)
	}
	_, err = c.readResponse()
	return bytes, err
}
