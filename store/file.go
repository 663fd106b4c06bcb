package store

import (
	"bufio"
	"bytes"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"strings"
	"time"

	bolt "go.etcd.io/bbolt"
	"golang.org/x/sys/unix"
)

// lockPollInterval is how often a lock held by another process is retried.
const lockPollInterval = 20 * time.Millisecond

// openLocked opens the file, creating it if necessary, and locks it. The flock belongs to the open
// file description, so bbolt shares the lock when it is given the same file.
func openLocked(path string, timeout time.Duration) (*os.File, error) {
	deadline := time.Now().Add(timeout)
	for {
		file, err := os.OpenFile(path, os.O_RDWR, 0)
		if errors.Is(err, fs.ErrNotExist) {
			if err := create(path); err != nil && !errors.Is(err, fs.ErrExist) {
				return nil, err
			}
			continue
		} else if err != nil {
			return nil, err
		}
		same, err := lock(file, path, deadline)
		if err != nil {
			_ = file.Close()
			return nil, err
		}
		if same {
			return file, nil
		}
		_ = file.Close()
	}
}

// lock waits for the lock and reports whether path still names this file, which may have been
// replaced during the wait.
func lock(file *os.File, path string, deadline time.Time) (bool, error) {
	for {
		err := unix.Flock(int(file.Fd()), unix.LOCK_EX|unix.LOCK_NB)
		if err == nil {
			break
		}
		if errors.Is(err, unix.EINTR) {
			continue
		}
		if !errors.Is(err, unix.EWOULDBLOCK) {
			return false, fmt.Errorf("lock %s: %w", path, err)
		}
		if time.Now().After(deadline) {
			return false, fmt.Errorf("%s is %w: %s holds it; stop that one first, or use a different state directory",
				path, ErrLocked, describeLockHolder(file))
		}
		time.Sleep(lockPollInterval)
	}
	info, err := file.Stat()
	if err != nil {
		return false, err
	}
	if !info.Mode().IsRegular() {
		return false, fmt.Errorf("%s is not a regular file", path)
	}
	if info.Mode().Perm()&0o077 != 0 {
		if err := file.Chmod(0o600); err != nil {
			return false, err
		}
	}
	now, err := os.Stat(path)
	return err == nil && os.SameFile(info, now), nil
}

// release unlocks and closes a file that bbolt may still have mapped. The explicit unlock is needed
// because a mapping keeps the lock alive after close.
func release(file *os.File) error {
	return errors.Join(unix.Flock(int(file.Fd()), unix.LOCK_UN), file.Close())
}

// create builds an empty store in a temporary file and links it to path once it is durable. A file
// at path is thus never partly initialized, and an empty one indicates corruption.
func create(path string) error {
	dir := filepath.Dir(path)
	temp, err := os.CreateTemp(dir, tempPattern(path))
	if errors.Is(err, fs.ErrNotExist) {
		return fmt.Errorf("create %s: directory %s does not exist, create it first: %w", path, dir, err)
	} else if err != nil {
		return fmt.Errorf("create %s: %w", path, err)
	}
	defer func() { _ = os.Remove(temp.Name()) }()
	if err := errors.Join(temp.Close(), initialise(temp.Name())); err != nil {
		return fmt.Errorf("create %s: %w", path, err)
	}
	// Use link, not rename: if two processes create the file at once, the second must not replace
	// the first one's file.
	err = os.Link(temp.Name(), path)
	if errors.Is(err, fs.ErrNotExist) {
		return fs.ErrExist // another process created the file first, and removed our temporary file
	} else if err != nil {
		return fmt.Errorf("create %s: %w", path, err)
	}
	return syncDir(dir)
}

func initialise(path string) error {
	b, err := bolt.Open(path, 0o600, &bolt.Options{PageSize: pageSize, Timeout: time.Second})
	if err != nil {
		return err
	}
	err = b.Update(func(tx *bolt.Tx) error { return setVersion(tx, 0) })
	return errors.Join(err, b.Close())
}

// tempPattern returns the os.CreateTemp pattern for a temporary file that will become path.
func tempPattern(path string) string { return "." + filepath.Base(path) + ".*.tmp" }

// removeStale removes the temporary files for path that a crash left behind. The caller must hold
// the file's lock or otherwise be the only writer of path.
func (db *DB) removeStale(path string) {
	dir := filepath.Dir(path)
	entries, err := os.ReadDir(dir)
	if err != nil {
		return
	}
	for _, e := range entries {
		if strings.HasPrefix(e.Name(), "."+filepath.Base(path)+".") && strings.HasSuffix(e.Name(), ".tmp") {
			db.log.Info("store: removing a temporary file left by a crash", "path", filepath.Join(dir, e.Name()))
			_ = os.Remove(filepath.Join(dir, e.Name()))
		}
	}
}

// syncDir makes a directory's entries durable.
func syncDir(dir string) error {
	d, err := os.Open(dir)
	if err != nil {
		return err
	}
	return errors.Join(d.Sync(), d.Close())
}

// describeLockHolder describes the process that holds the file's lock, as far as /proc shows it. In
// a container the holder may be invisible.
func describeLockHolder(file *os.File) string {
	const unknown = "another vmctl process"
	var st unix.Stat_t
	if err := unix.Fstat(int(file.Fd()), &st); err != nil {
		return unknown
	}
	locks, err := os.Open("/proc/locks")
	if err != nil {
		return unknown
	}
	defer func() { _ = locks.Close() }()
	pid := findLockPID(bufio.NewScanner(locks), fmt.Sprintf("%02x:%02x:%d", unix.Major(st.Dev), unix.Minor(st.Dev), st.Ino))
	if pid == "" {
		return unknown
	}
	command, err := os.ReadFile("/proc/" + pid + "/cmdline")
	if err != nil || len(command) == 0 {
		return unknown + " (pid " + pid + ")"
	}
	args := bytes.ReplaceAll(bytes.TrimRight(command, "\x00"), []byte{0}, []byte{' '})
	return fmt.Sprintf("%s (pid %s: %.80s)", unknown, pid, args)
}

// findLockPID returns the holder's PID from the /proc/locks line for a file ID
// ("major:minor:inode"), or "". Such a line looks like "1: FLOCK ADVISORY WRITE 1234 fe:00:5678 0
// EOF".
func findLockPID(lines *bufio.Scanner, id string) string {
	for lines.Scan() {
		f := strings.Fields(lines.Text())
		if len(f) >= 6 && f[1] == "FLOCK" && f[5] == id && f[4] != "0" && f[4] != "-1" {
			return f[4]
		}
	}
	return ""
}
