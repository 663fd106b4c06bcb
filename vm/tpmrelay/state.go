package tpmrelay

import (
	"errors"
	"fmt"
	"io"
	"io/fs"
	"os"
	"sync"

	"golang.org/x/sys/unix"

	"vmctl/store/durable"
)

// maxStateSize is far more than a TPM holds. It limits what a sandboxed process can make the relay store.
const maxStateSize = 1 << 20

// stateKeeper keeps a durable copy of swtpm's permanent state. It is safe for concurrent use.
type stateKeeper struct {
	working, durable string
	files            durable.FileSystem

	mu     sync.Mutex
	stored *os.File // the working file that was copied last, or nil
}

// restore gives swtpm the durable state, if there is one.
func (k *stateKeeper) restore() error {
	state, err := os.ReadFile(k.durable)
	if errors.Is(err, fs.ErrNotExist) {
		return nil
	}
	if err != nil {
		return err
	}
	if err := os.WriteFile(k.working, state, 0o600); err != nil {
		return err
	}

	k.stored, err = os.Open(k.working)
	return err
}

// isStored relies on swtpm replacing its file by a rename, which unlinks the earlier one.
func (k *stateKeeper) isStored() bool {
	if k.stored == nil {
		return false
	}

	var stat unix.Stat_t
	err := unix.Fstat(int(k.stored.Fd()), &stat)
	return err == nil && stat.Nlink > 0
}

// store returns once swtpm's current state is durable.
func (k *stateKeeper) store() error {
	k.mu.Lock()
	defer k.mu.Unlock()
	if k.isStored() {
		return nil
	}

	current, err := os.OpenFile(k.working, os.O_RDONLY|unix.O_NOFOLLOW|unix.O_NONBLOCK, 0)
	if errors.Is(err, fs.ErrNotExist) { // a new TPM has no state before it is initialized
		return nil
	}
	if err != nil {
		return err
	}
	if err := k.copyDurably(current); err != nil {
		return errors.Join(err, current.Close())
	}

	k.close()
	k.stored = current
	return nil
}

func (k *stateKeeper) copyDurably(current *os.File) error {
	state, err := io.ReadAll(io.LimitReader(current, maxStateSize+1))
	if err != nil {
		return err
	}
	if len(state) > maxStateSize {
		return fmt.Errorf("%s has more than %d bytes", k.working, maxStateSize)
	}

	return k.files.WriteFile(k.durable, state)
}

func (k *stateKeeper) close() {
	if k.stored != nil {
		_ = k.stored.Close() // opened read-only
	}
}
