package store

import (
	"bufio"
	"bytes"
	"fmt"
	"os"
	"strings"

	"golang.org/x/sys/unix"
)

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
