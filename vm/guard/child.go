package guard

import (
	"cmp"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"strconv"
	"strings"
	"syscall"

	"golang.org/x/sys/unix"

	"vmctl/vm/tether"
)

// child is the guard's handle on its QEMU process. Only reap collects the process, so the pid
// cannot be reused before then. A child is not safe for concurrent use.
type child struct {
	pid        int
	pidfd      int
	group      *tether.Tether // QEMU and its swtpm
	startTicks uint64
	taskDirFD  int        // open descriptor of /proc/PID/task
	buf        [4096]byte // getdents buffer
	tids       [1024]int32
	numTIDs    int // number of valid entries in tids
	info       unix.Siginfo
}

// spawn starts QEMU. The caller must be locked to an OS thread that lives as long as QEMU, because
// the parent-death signal fires when that thread exits.
func spawn(l *LaunchConfig) (*child, error) {
	program, err := exec.LookPath(l.Argv[0])
	if err != nil {
		return nil, fmt.Errorf("find QEMU: %w; install it or specify its full path", err)
	}
	null, err := os.Open(os.DevNull)
	if err != nil {
		return nil, fmt.Errorf("start QEMU: %w", err)
	}
	defer null.Close()
	log, err := os.OpenFile(l.LogPath, os.O_WRONLY|os.O_APPEND|os.O_CREATE, 0o600)
	if err != nil {
		return nil, fmt.Errorf("open the log of QEMU: %w", err)
	}
	defer log.Close()
	c := &child{pidfd: -1, taskDirFD: -1}
	attr := &syscall.ProcAttr{
		Dir:   cmp.Or(l.Dir, "/"),
		Env:   childEnv(l.Env),
		Files: []uintptr{null.Fd(), log.Fd(), log.Fd()},
		// In the guard's session, a frozen QEMU would get SIGCONT when the guard's death orphans its process group.
		Sys: &syscall.SysProcAttr{Setsid: true, Pdeathsig: syscall.SIGKILL, PidFD: &c.pidfd},
	}
	start := func() (err error) {
		c.pid, err = syscall.ForkExec(program, l.Argv, attr)
		return err
	}
	if l.Jail == nil {
		err = start()
	} else if err = l.Jail.StartProcess(attr.Sys, start); errors.Is(err, ErrJailUnsupported) {
		fmt.Fprintf(log, "vmctl: QEMU runs as the agent's user: %v\n", err)
		err = start()
	}
	if err != nil {
		return nil, fmt.Errorf("start QEMU %s: %w", program, err)
	}
	if err := c.openHandles(); err != nil {
		_ = syscall.Kill(-c.pid, syscall.SIGKILL)
		_, _ = syscall.Wait4(c.pid, nil, 0, nil)
		return nil, fmt.Errorf("watch QEMU (pid %d): %w", c.pid, err)
	}
	return c, nil
}

func (c *child) openHandles() (err error) {
	if c.pidfd < 0 {
		if c.pidfd, err = unix.PidfdOpen(c.pid, 0); err != nil {
			return err
		}
	}
	dir := filepath.Join("/proc", strconv.Itoa(c.pid))
	if c.startTicks, err = startTime(c.pid); err != nil {
		return err
	}
	c.taskDirFD, err = unix.Open(dir+"/task", unix.O_RDONLY|unix.O_DIRECTORY|unix.O_CLOEXEC, 0)
	if err != nil {
		return err
	}

	c.group, err = tether.Attach(c.pid)
	return err
}

func (c *child) signal(sig unix.Signal) error {
	return unix.PidfdSendSignal(c.pidfd, sig, nil, 0)
}

// freeze sends SIGSTOP to the process and then to each of its threads. The kernel delivers a
// process-wide signal to one thread, and the others keep running until that thread is scheduled.
// That took up to 159 ms on a loaded machine. With per-thread signals, the first thread that runs
// stops the whole process.
//
// Cached thread IDs are signalled first, because reading /proc can block on another process that
// reads the same directory.
func (c *child) freeze() { c.signalAllThreads(unix.SIGSTOP) }

func (c *child) signalAllThreads(sig unix.Signal) {
	_ = c.signal(sig)
	for _, tid := range c.tids[:c.numTIDs] {
		_ = unix.Tgkill(c.pid, int(tid), sig)
	}
	c.scanThreads()
	for _, tid := range c.tids[:c.numTIDs] {
		_ = unix.Tgkill(c.pid, int(tid), sig)
	}
}

// prefault touches the buffers for QEMU's thread IDs, so that freezing QEMU causes no page fault in
// the guard, even if QEMU starts more threads.
func (c *child) prefault() {
	clear(c.buf[:])
	clear(c.tids[:])
}

// scanThreads refreshes the cached thread IDs. It skips threads that do not fit into the cache,
// which is safe because one thread that handles SIGSTOP stops them all.
func (c *child) scanThreads() {
	if _, err := unix.Seek(c.taskDirFD, 0, unix.SEEK_SET); err != nil {
		return
	}
	c.numTIDs = 0
	for {
		n, err := unix.Getdents(c.taskDirFD, c.buf[:])
		if err == unix.EINTR {
			continue
		}
		if err != nil || n <= 0 {
			return
		}
		for b := c.buf[:n]; len(b) > 19; {
			// struct linux_dirent64: ino 8, off 8, reclen 2, type 1, name
			size := int(b[16]) | int(b[17])<<8
			if size < 20 || size > len(b) {
				return
			}
			if tid := parseDirentNumber(b[19:size]); tid > 0 && c.numTIDs < len(c.tids) {
				c.tids[c.numTIDs] = int32(tid)
				c.numTIDs++
			}
			b = b[size:]
		}
	}
}

// secondThread returns the oldest thread after the main one, or 0. In QEMU, that is the RCU thread, which does no I/O.
func (c *child) secondThread() int {
	if c.numTIDs < 2 || unix.Tgkill(c.pid, int(c.tids[1]), 0) != nil {
		c.scanThreads()
	}
	if c.numTIDs < 2 {
		return 0
	}
	return int(c.tids[1])
}

// parseDirentNumber parses a NUL-terminated decimal file name. It returns 0 for any other name.
func parseDirentNumber(name []byte) int {
	n := 0
	for _, c := range name {
		if c == 0 {
			return n
		}
		if c < '0' || c > '9' || n > 1<<26 {
			return 0
		}
		n = n*10 + int(c-'0')
	}
	return 0
}

// isStopped reports whether all threads of QEMU are stopped. The kernel notifies the parent only
// after the last thread has stopped, and WNOWAIT keeps the notification available for later calls.
func (c *child) isStopped() bool {
	const cldStopped = 5
	c.info = unix.Siginfo{}
	err := unix.Waitid(unix.P_PID, c.pid, &c.info, unix.WSTOPPED|unix.WNOHANG|unix.WNOWAIT, nil)
	return err == nil && c.info.Signo == int32(unix.SIGCHLD) && c.info.Code == cldStopped
}

// reap collects the exit status without blocking. It returns false until all threads have exited.
func (c *child) reap() (syscall.WaitStatus, bool) {
	var status syscall.WaitStatus
	for {
		pid, err := syscall.Wait4(c.pid, &status, syscall.WNOHANG, nil)
		if errors.Is(err, syscall.EINTR) {
			continue
		}
		return status, pid == c.pid
	}
}

func (c *child) close() {
	c.group.Kill()
	_ = unix.Close(c.pidfd)
	_ = unix.Close(c.taskDirFD)
}

// mallocSettings make glibc reuse the bounce buffers of mirrored writes. It would otherwise map and unmap one for each
// long write, which takes a third of QEMU's CPU time.
var mallocSettings = []string{"MALLOC_MMAP_THRESHOLD_=33554432", "MALLOC_TRIM_THRESHOLD_=67108864"}

// childEnv returns env, or the guard's environment if env is nil, without systemd's variables and with mallocSettings.
func childEnv(env []string) []string {
	if env == nil {
		env = os.Environ()
	}
	return append(withoutServiceEnv(env), mallocSettings...)
}

// withoutServiceEnv removes the variables that systemd sets for a service's main process. A child
// that inherited them could impersonate its parent.
func withoutServiceEnv(env []string) []string {
	filtered := make([]string, 0, len(env))
	for _, e := range env {
		switch key, _, _ := strings.Cut(e, "="); key {
		case "NOTIFY_SOCKET", "WATCHDOG_PID", "WATCHDOG_USEC", "LISTEN_PID", "LISTEN_FDS", "LISTEN_FDNAMES":
		default:
			filtered = append(filtered, e)
		}
	}
	return filtered
}
