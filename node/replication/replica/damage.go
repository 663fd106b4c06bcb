package replica

import (
	"context"
	"errors"
	"io/fs"
	"os"
)

// DropDamagedMemory gives up the checkpoint if its RAM file was deleted or has another length. It then returns the file's path, and
// the caller must reopen the replica, so that the owner sends all memory again.
func (r *Replica) DropDamagedMemory(ctx context.Context) (path string) {
	if r.acquire(ctx) != nil {
		return ""
	}
	defer r.release()
	if !r.hasMemory || r.promoted || r.broken != nil {
		return ""
	}

	path = r.ramPath(r.rec.Commit.RAM)
	info, err := os.Stat(path)
	isDamaged := errors.Is(err, fs.ErrNotExist) || (err == nil && info.Size() != r.rec.Commit.Begin.RAMSize)
	if !isDamaged {
		return ""
	}

	r.hasMemory = false
	_ = r.files.remove(path) // otherwise Open finds its length wrong
	return path
}
