package replica

import (
	"bytes"
	"encoding/binary"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"sync"

	"github.com/cespare/xxhash/v2"
)

// SequenceCounter issues the sequence numbers of a guest's checkpoints on the owner. The numbers
// increase across crashes and epochs. The counter durably reserves a block of numbers before it
// issues the first, so a crash skips numbers but never repeats them.
type SequenceCounter struct {
	dir, path string
	files     files

	mu       sync.Mutex
	last     uint64 // last number issued
	reserved uint64 // durable limit; numbers up to here may have been issued
}

// counterBlock is how many numbers one durable write reserves.
const counterBlock = 4096

const counterMagic = "vmctl sequence 1"

// OpenSequenceCounter opens the counter stored at path. A missing file starts a new counter.
func OpenSequenceCounter(path string) (*SequenceCounter, error) {
	c := &SequenceCounter{dir: filepath.Dir(path), path: path}
	data, err := os.ReadFile(path)
	if errors.Is(err, fs.ErrNotExist) {
		return c, nil
	}
	if err != nil {
		return nil, fmt.Errorf("open checkpoint counter: %w", err)
	}
	head := len(counterMagic) + 8
	if len(data) != head+8 || !bytes.HasPrefix(data, []byte(counterMagic)) ||
		xxhash.Sum64(data[:head]) != binary.BigEndian.Uint64(data[head:]) {
		return nil, fmt.Errorf("open checkpoint counter %s: %w; raise the guest's epoch and remove the file", path, ErrRecordDamaged)
	}
	c.reserved = binary.BigEndian.Uint64(data[len(counterMagic):])
	c.last = c.reserved
	return c, nil
}

// Next returns a number that is greater than its argument and than all earlier numbers. One call in
// 4096 writes to disk, so call Next before pausing the guest.
func (c *SequenceCounter) Next(greaterThan uint64) (sequence uint64, _ error) {
	c.mu.Lock()
	defer c.mu.Unlock()
	next := max(c.last, greaterThan) + 1
	if next > c.reserved {
		if err := c.reserve(next + counterBlock); err != nil {
			return 0, fmt.Errorf("number the next checkpoint: %w", err)
		}
	}
	c.last = next
	return next, nil
}

func (c *SequenceCounter) reserve(limit uint64) error {
	data := binary.BigEndian.AppendUint64([]byte(counterMagic), limit)
	data = binary.BigEndian.AppendUint64(data, xxhash.Sum64(data))
	if err := c.files.replace(c.path, data); err != nil {
		return err
	}
	if err := c.files.syncDir(c.dir); err != nil {
		return err
	}
	c.reserved = limit
	return nil
}
