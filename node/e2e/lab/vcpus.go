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
type thread struct{ schedstat, stat *os.File }

// vcpuSample is one observation of a QEMU's vCPU threads.
type moment struct {
	pid  int
	ns   uint64 // total CPU time of the threads
	halt halt
}

// vcpuState tells whether vCPU threads can execute the guest, and if not, why.
type halt int

const (
	running halt = iota
	stopped      // by a signal, until SIGCONT or a fatal signal
	ending       // killed; the thread never returns to guest code
)

// usedCPUSince reports whether the vCPU threads used more CPU time since an earlier sample than a
// brief wake-up takes.
func (m moment) used(before moment) bool {
	return m.pid != 0 && m.pid == before.pid && m.ns > before.ns+uint64(time.Millisecond)
}

// onlyExitedSince reports whether the CPU time since an earlier sample was spent exiting: the
// threads were stopped or exiting then, and are exiting now. The last thread frees the guest's
// memory, which takes 40 to 50 ms for 128 MB. A test in vm/guard shows that a stopped QEMU executes
// nothing more when it is killed.
func (m moment) ended(before moment) bool {
	return m.halt == ending && before.halt != running
}

// sampleVCPUs returns the current state and CPU time of the vCPU threads of QEMU pid.
func (w *watched) sees(pid int) moment {
	if w.of != pid || w.reads%relook == 0 || len(w.vcpus) == 0 {
		w.close()
		w.vcpus, w.of, w.reads = vcpusOf(pid), pid, 0
	}
	w.reads++
	m := moment{pid: pid}
	text := make([]byte, 1024)
	for _, t := range w.vcpus {
		n, _ := t.schedstat.ReadAt(text, 0)
		first, _, _ := strings.Cut(string(text[:n]), " ")
		ns, err := strconv.ParseUint(first, 10, 64)
		if err == nil {
			m.ns += ns
		}
	}
	// Read the state after the CPU time: a thread that is exiting after it used the time was not
	// resumed in between.
	killed := false
	for i, t := range w.vcpus {
		n, err := t.stat.ReadAt(text, 0)
		if errors.Is(err, io.EOF) {
			err = nil
		}
		h := haltOf(text[:n], err)
		if i == 0 || h < m.halt {
			m.halt = h
		}
		killed = killed || err == nil && h == ending
	}
	// A kill applies to all threads at once. A thread that has dequeued the signal but not yet set
	// PF_EXITING looks as if it were running.
	if killed {
		m.halt = ending
	}
	return m
}

// close closes the threads' /proc files. The next sample reopens them.
func (w *watched) close() {
	for _, t := range w.vcpus {
		t.schedstat.Close()
		t.stat.Close()
	}
	w.vcpus = nil
}

// parseVCPUState parses /proc/PID/task/TID/stat (proc_pid_stat(5)). A read error means that the
// thread has exited.
func haltOf(stat []byte, err error) halt {
	const (
		exiting = 0x4                              // PF_EXITING, include/linux/sched.h
		killed  = 1 << (uint(syscall.SIGKILL) - 1) // a fatal signal appears as SIGKILL on each thread
		flags   = 9 - 3                            // field indexes, counted from the field after comm
		pending = 31 - 3
	)
	if err != nil {
		return ending
	}
	fields := strings.Fields(string(stat[bytes.LastIndexByte(stat, ')')+1:]))
	if len(fields) <= pending {
		return running
	}
	f, _ := strconv.ParseUint(fields[flags], 10, 64)
	p, _ := strconv.ParseUint(fields[pending], 10, 64)
	switch {
	case f&exiting != 0 || p&killed != 0:
		return ending
	case fields[0] == "T":
		return stopped
	}
	return running
}

func vcpusOf(pid int) (threads []thread) {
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
		threads = append(threads, thread{schedstat, stat})
	}
	return threads
}

// hasExited reports whether a process is gone or a zombie.
func ended(pid int) bool {
	stat, err := os.ReadFile(fmt.Sprintf("/proc/%d/stat", pid))
	return err != nil || bytes.Contains(stat, []byte(") Z "))
}
