package filelock

import (
	"os"

	"golang.org/x/sys/unix"
)

// UnlockAndClose closes a file that may be locked. Closing alone would leave the lock to any child process that is being started,
// until that executes its program.
func UnlockAndClose(file *os.File) error {
	_ = unix.Flock(int(file.Fd()), unix.LOCK_UN) // Close reports a file that is closed already
	return file.Close()
}
