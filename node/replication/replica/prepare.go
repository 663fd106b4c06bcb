package replica

import (
	"context"
	"fmt"
	"os"
	"path/filepath"
	"time"
)

// PrepareRAMFile creates the file that will receive the first full copy of guest RAM, so that the
// standby QEMU can be started on the file during the transfer. It does nothing if the replica
// already has memory or such a file.
func (r *Replica) PrepareRAMFile(ctx context.Context) error {
	if r.cfg.MaxRAM == nil {
		return nil
	}
	if err := r.acquire(ctx); err != nil {
		return err
	}
	defer r.release()
	if r.hasMemory || r.promoted || r.incomingPath() != "" {
		return nil
	}
	// Name the file after a sequence number that no checkpoint can have. The timestamp makes the
	// name unique.
	name := r.fileName(beginMessage{Epoch: r.floor.Load(), Sequence: 1<<63 | uint64(time.Now().UnixNano())}, "ram")
	ram, err := r.files.createRAM(r.ramPath(name), r.cfg.MaxRAM())
	if err != nil {
		return fmt.Errorf("create the RAM file of %s: %w", r.cfg.Name, err)
	}
	r.incomingFile, r.incomingUnused = name, true
	return ram.Close()
}

// incomingPath returns the path of the file for the incoming full image, or "" if the file does not
// exist. Discarding an uncommitted image removes the file. The caller holds the commit lock.
func (r *Replica) incomingPath() string {
	if r.incomingFile == "" {
		return ""
	}
	path := r.ramPath(r.incomingFile)
	if _, err := os.Stat(path); err != nil {
		return ""
	}
	return path
}

// imageFile opens the prepared file for a full image, or creates a new file. The caller holds the
// commit lock.
func (r *Replica) imageFile(b beginMessage) (*ramFile, error) {
	if path := r.incomingPath(); path != "" && r.incomingUnused {
		if ram, err := r.files.openRAM(path, b.RAMSize); err == nil {
			r.incomingUnused = false
			return ram, nil
		}
	}
	name := r.fileName(b, "ram")
	ram, err := r.files.createRAM(r.ramPath(name), b.RAMSize)
	// Let a standby QEMU start on the new file only if the replica is outdated. Otherwise a
	// failover may still need the standby on the current RAM file.
	if err == nil && b.Outdated {
		r.incomingFile, r.incomingUnused = name, false
	}
	return ram, err
}

// name returns the file's name within the RAM directory.
func (r *ramFile) name() string { return filepath.Base(r.path) }
