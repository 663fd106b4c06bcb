package lab

import (
	"bytes"
	"errors"
	"fmt"
	"io"
	"os"
	"strconv"
	"strings"
	"syscall"
	"time"
)

// vcpuThread holds the /proc files of one vCPU thread. They stay open because opening costs more
// than reading. Reads return nothing once the thread has exited.
type vcpuThread struct{ schedstat, stat *os.File }

// vcpuSample is one observation of a QEMU's vCPU threads.
type vcpuSample struct {
	pid   int
	ns    uint64 // total CPU time of the threads
	state vcpuState
}

// vcpuState tells whether vCPU threads can execute the guest, and if not, why.
type vcpuState int

const (
	vcpuRunning vcpuState = iota
	vcpuStopped           // suspended by SIGSTOP, until SIGCONT or a fatal signal
	vcpuExiting           // killed; the thread never returns to guest code
)

// usedCPUSince reports whether the vCPU threads used more CPU time since an earlier sample than a
// brief wake-up takes.
func (m vcpuSample) usedCPUSince(before vcpuSample) bool {
	return m.pid != 0 && m.pid == before.pid && m.ns > before.ns+uint64(time.Millisecond)
}

// onlyExitedSince reports whether the vCPU threads were stopped or exiting at the earlier sample
// and are exiting now. They have then run no guest code in between, as a test in vm/guard shows.
// They still use CPU time, because the last thread frees the guest's memory (40 to 50 ms for 128
// MB).
func (m vcpuSample) onlyExitedSince(before vcpuSample) bool {
	return m.state == vcpuExiting && before.state != vcpuRunning
}

// sampleVCPUs returns the current state and CPU time of the vCPU threads of QEMU pid.
func (w *watchedHost) sampleVCPUs(pid int) vcpuSample {
	if w.vcpusPID != pid || w.reads%cacheLifetime == 0 || len(w.vcpus) == 0 {
		w.close()
		w.vcpus, w.vcpusPID, w.reads = openVCPUThreads(pid), pid, 0
	}
	w.reads++
	m := vcpuSample{pid: pid}
	text := make([]byte, 1024)
	for _, t := range w.vcpus {
		n, _ := t.schedstat.ReadAt(text, 0)
		first, _, _ := strings.Cut(string(text[:n]), " ")
		ns, err := strconv.ParseUint(first, 10, 64)
		if err == nil {
			m.ns += ns
		}
	}
	// Read the threads' state only after their CPU time. In the other order, a stopped thread could
	// resume between the two reads, and its CPU time would be attributed to a stopped thread.
	killed := false
	for i, t := range w.vcpus {
		n, err := t.stat.ReadAt(text, 0)
		if errors.Is(err, io.EOF) {
			err = nil
		}
		h := parseVCPUState(text[:n], err)
		if i == 0 || h < m.state {
			m.state = h
		}
		killed = killed || err == nil && h == vcpuExiting
	}
	// If one thread is exiting, the whole process was killed. Another thread may still look as if
	// it were running, because it has dequeued SIGKILL but not yet set PF_EXITING.
	if killed {
		m.state = vcpuExiting
	}
	return m
}

// close closes the threads' /proc files. The next sample reopens them.
func (w *watchedHost) close() {
	for _, t := range w.vcpus {
		t.schedstat.Close()
		t.stat.Close()
	}
	w.vcpus = nil
}

// parseVCPUState parses /proc/PID/task/TID/stat (proc_pid_stat(5)). A read error means that the
// thread has exited.
func parseVCPUState(stat []byte, err error) vcpuState {
	const (
		exiting = 0x4                              // PF_EXITING, include/linux/sched.h
		killed  = 1 << (uint(syscall.SIGKILL) - 1) // a fatal signal appears as SIGKILL on each thread
		flags   = 9 - 3                            // field indexes, counted from the field after comm
		pending = 31 - 3
	)
	if err != nil {
		return vcpuExiting
	}
	fields := strings.Fields(string(stat[bytes.LastIndexByte(stat, ')')+1:]))
	if len(fields) <= pending {
		return vcpuRunning
	}
	f, _ := strconv.ParseUint(fields[flags], 10, 64)
	p, _ := strconv.ParseUint(fields[pending], 10, 64)
	switch {
	case f&exiting != 0 || p&killed != 0:
		return vcpuExiting
	case fields[0] == "T":
		return vcpuStopped
	}
	return vcpuRunning
}

func openVCPUThreads(pid int) (threads []vcpuThread) {
	if pid == 0 {
		return nil
	}
	tasks := fmt.Sprintf("/proc/%d/task", pid)
	entries, err := os.ReadDir(tasks)
	if err != nil {
		return nil
	}
	for _, e := range entries {
		task := tasks + "/" + e.Name()
		comm, err := os.ReadFile(task + "/comm")
		if err != nil || !strings.HasPrefix(string(comm), "CPU ") {
			continue
		}
		schedstat, err := os.Open(task + "/schedstat")
		if err != nil {
			continue
		}
		stat, err := os.Open(task + "/stat")
		if err != nil {
			schedstat.Close()
			continue
		}
		threads = append(threads, vcpuThread{schedstat, stat})
	}
	return threads
}

// hasExited reports whether a process is gone or a zombie.
func hasExited(pid int) bool {
	stat, err := os.ReadFile(fmt.Sprintf("/proc/%d/stat", pid))
	return err != nil || bytes.Contains(stat, []byte(") Z "))
}
