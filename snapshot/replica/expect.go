package replica

import (
	"context"
	"fmt"
	"os"
	"path/filepath"
	"time"
)

// PrepareRAMFile creates the file that will receive the first full image, so that QEMU can be
// started on the file during the transfer. It does nothing if the replica already has memory or
// such a file.
func (r *Replica) Expect(ctx context.Context) error {
	if r.cfg.MaxRAM == nil {
		return nil
	}
	if err := r.acquire(ctx); err != nil {
		return err
	}
	defer r.release()
	if r.memory || r.taken || r.coming() != "" {
		return nil
	}
	// No checkpoint has such a sequence number, and the timestamp makes the name unique.
	name := r.fileName(Begin{Epoch: r.floor.Load(), Sequence: 1<<63 | uint64(time.Now().UnixNano())}, "ram")
	ram, err := r.files.createRAM(r.ramPath(name), r.cfg.MaxRAM())
	if err != nil {
		return fmt.Errorf("make a file for the memory of %s: %w", r.cfg.Name, err)
	}
	r.expected, r.free = name, true
	return ram.Close()
}

// incomingPath returns the path of the file for the incoming full image, or "" if the file does not
// exist. Discarding an uncommitted image removes the file. The caller holds the commit lock.
func (r *Replica) coming() string {
	if r.expected == "" {
		return ""
	}
	path := r.ramPath(r.expected)
	if _, err := os.Stat(path); err != nil {
		return ""
	}
	return path
}

// imageFile opens the prepared file for a full image, or creates a new file. The caller holds the
// commit lock.
func (r *Replica) imageFile(b Begin) (*ramFile, error) {
	if path := r.coming(); path != "" && r.free {
		if ram, err := r.files.openRAM(path, b.RAMSize); err == nil {
			r.free = false
			return ram, nil
		}
	}
	name := r.fileName(b, "ram")
	ram, err := r.files.createRAM(r.ramPath(name), b.RAMSize)
	if err == nil && b.Outdated { // otherwise a failover may still need the current image
		r.expected, r.free = name, false
	}
	return ram, err
}

// name returns the file's name within the RAM directory.
func (r *ramFile) name() string { return filepath.Base(r.path) }
