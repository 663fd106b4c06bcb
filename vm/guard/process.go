package guard

import (
	"bytes"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"strconv"
	"strings"
	"syscall"

	"golang.org/x/sys/unix"
)

// process wraps the pidfd of any process, not necessarily a child. Unlike a pid, a pidfd always
// refers to the same process.
type process struct {
	file *os.File
	raw  syscall.RawConn
}

func openProcess(pid int) (*process, error) {
	fd, err := unix.PidfdOpen(pid, unix.PIDFD_NONBLOCK)
	if err != nil {
		return nil, fmt.Errorf("open process %d: %w", pid, err)
	}
	file := os.NewFile(uintptr(fd), "pidfd")
	raw, err := file.SyscallConn()
	if err != nil {
		_ = file.Close()
		return nil, fmt.Errorf("open process %d: %w", pid, err)
	}
	return &process{file, raw}, nil
}

// wait returns nil once all threads of the process have exited, or an error if close is called
// first. It does not occupy an OS thread while it waits.
func (p *process) wait() error {
	return p.raw.Read(func(fd uintptr) bool {
		fds := []unix.PollFd{{Fd: int32(fd), Events: unix.POLLIN}}
		n, err := unix.Poll(fds, 0)
		return err == nil && n > 0
	})
}

// kill sends SIGKILL. It succeeds if the process has already exited.
func (p *process) kill() error {
	var signalErr error
	err := p.raw.Control(func(fd uintptr) {
		signalErr = unix.PidfdSendSignal(int(fd), unix.SIGKILL, nil, 0)
	})
	if errors.Is(signalErr, unix.ESRCH) {
		signalErr = nil
	}
	return errors.Join(err, signalErr)
}

func (p *process) close() { _ = p.file.Close() }

// IsProcessStopped reports whether every thread of a process is stopped by a signal, as in a frozen
// QEMU. It reads /proc, so it works when the guard is unresponsive.
func IsProcessStopped(pid int) bool {
	threads, err := filepath.Glob("/proc/" + strconv.Itoa(pid) + "/task/*/stat")
	for _, path := range threads {
		stat, err := os.ReadFile(path)
		if i := bytes.LastIndexByte(stat, ')'); err != nil || i < 0 || !bytes.HasPrefix(stat[i+1:], []byte(" T ")) {
			return false
		}
	}
	return err == nil && len(threads) > 0
}

// IsProcessKilled reports whether SIGKILL was sent to a process that has not exited yet, because one
// of its threads waits for a dead disk. No thread of such a process ever runs user or guest code again.
func IsProcessKilled(pid int) bool {
	status, _ := os.ReadFile("/proc/" + strconv.Itoa(pid) + "/status")
	var pending uint64
	_, signals, _ := bytes.Cut(status, []byte("\nShdPnd:"))
	_, err := fmt.Sscanf(string(signals), "%x", &pending)
	return err == nil && pending&(1<<(syscall.SIGKILL-1)) != 0
}

// startTime returns the start time of a process in clock ticks since boot. The pid and start time
// together identify a process even if the pid is reused.
func startTime(pid int) (uint64, error) {
	data, err := os.ReadFile("/proc/" + strconv.Itoa(pid) + "/stat")
	if err != nil {
		return 0, fmt.Errorf("read start time: %w", err)
	}
	return parseStartTime(data)
}

// parseStartTime returns field 22 of /proc/PID/stat. Field 2 is the program name in parentheses and
// may itself contain spaces and parentheses.
func parseStartTime(stat []byte) (uint64, error) {
	const field = 22 - 3 // index among the fields after the name
	i := bytes.LastIndexByte(stat, ')')
	fields := bytes.Fields(stat[i+1:])
	if i < 0 || len(fields) <= field {
		return 0, fmt.Errorf("read start time: unexpected form of /proc/PID/stat: %.80q", stat)
	}
	n, err := strconv.ParseUint(string(fields[field]), 10, 64)
	if err != nil {
		return 0, fmt.Errorf("read start time: %w", err)
	}
	return n, nil
}

// ListRunning returns the configurations of all guards that run on this host as the current user,
// regardless of which agent started them. It skips guards whose configuration is unreadable.
func ListRunning() (configs []LaunchConfig) {
	lines, _ := filepath.Glob("/proc/[0-9]*/cmdline") // the pattern is valid
	for _, path := range lines {
		line, _ := os.ReadFile(path) // the process may have exited
		args := strings.Split(strings.TrimSuffix(string(line), "\x00"), "\x00")
		if len(args) != 3 || args[1] != "guard" || !isOwnProcess(filepath.Dir(path)) {
			continue
		}
		if info, err := os.Stat(args[2]); err != nil || !info.Mode().IsRegular() {
			continue
		}
		if launch, err := readLaunch(args[2]); err == nil {
			configs = append(configs, launch)
		}
	}
	return configs
}

// isOwnProcess reports whether a /proc/PID directory belongs to the current user. The check keeps
// other users' processes from posing as guards.
func isOwnProcess(procDir string) bool {
	var stat unix.Stat_t
	return unix.Stat(procDir, &stat) == nil && int(stat.Uid) == os.Geteuid()
}
