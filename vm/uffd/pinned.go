package uffd

import (
	"errors"
	"fmt"
	"os"
	"slices"
	"strconv"
	"strings"
	"time"
	"unsafe"

	"golang.org/x/sys/unix"
)

// A direct read pins its pages when it starts, which the tracker sees as a write. The data arrives
// later, past the page tables. If Collect protects the pages in between, nothing marks them again.
//
// QEMU reads with blocking system calls, so every such pin belongs to a thread that is inside a read,
// and /proc shows that call's buffers. This holds for whatever makes the kernel pin: O_DIRECT, or a
// file system without a page cache.

const (
	// patiencePerPage is how long Collect waits for a running thread, for each page that it has reported.
	// That is about ten times the cost of the alternative, which is to read the page once more.
	patiencePerPage = 10 * time.Microsecond
	maxPatience     = 5 * time.Second
	pollInterval    = 50 * time.Microsecond
	maxIovecs       = 1024 // UIO_MAXIOV
)

// pageRun is a range of consecutive pages of the RAM file.
type pageRun struct{ first, count uint64 }

// pinFinder finds the pages of guest RAM that reads in flight may still write.
type pinFinder struct {
	pid        int
	mapping    AddressRange
	nonReaders func() ([]int, error)
	neverReads map[int]bool // by thread ID; lacks the threads that have not been classified
}

func newPinFinder(pid int, mapping AddressRange, nonReaders func() ([]int, error)) (*pinFinder, error) {
	f := &pinFinder{pid: pid, mapping: mapping, nonReaders: nonReaders}
	if _, err := f.readThreadFile(pid, "syscall"); err != nil {
		return nil, fmt.Errorf("look for direct reads in flight: %w", err)
	}
	return f, nil
}

// find returns the pages that may be pinned by reads that began before the call. protected are the
// pages that were write-protected just now. They include all pinned pages, and are the result if a
// thread cannot be inspected in time.
func (f *pinFinder) find(protected []pageRun) (pinned []pageRun, err error) {
	var pages uint64
	for _, run := range protected {
		pages += run.count
	}
	if pages == 0 {
		return nil, nil
	}
	threads, err := f.listThreads()
	if err != nil {
		return nil, err
	}
	// The kernel shows the system call only of a sleeping thread. For a running thread it is enough
	// that it completes a read or a write, because the call that it was in has then returned.
	completed := map[int]string{}
	deadline := time.Now().Add(min(time.Duration(pages)*patiencePerPage, maxPatience))
	for round := 0; ; round++ {
		var running []int
		for _, thread := range threads {
			if f.neverReads[thread] {
				continue
			}
			call, err := f.readThreadFile(thread, "syscall")
			switch {
			case errors.Is(err, unix.ENOENT), errors.Is(err, unix.ESRCH): // the thread has exited
			case err != nil:
				return nil, err
			case !strings.HasPrefix(call, "running"):
				if pinned, err = f.appendBuffers(pinned, call); err != nil {
					return nil, err
				}
			default:
				if now := f.completedCalls(thread); round == 0 || now == completed[thread] || now == "" || completed[thread] == "" {
					completed[thread], running = now, append(running, thread)
				}
			}
		}
		if round == 0 {
			f.classify(threads, running)
		}
		threads = slices.DeleteFunc(running, func(thread int) bool { return f.neverReads[thread] })
		if len(threads) == 0 {
			return pinned, nil
		}
		if round > 0 && time.Now().After(deadline) {
			return protected, nil
		}
		_ = unix.Nanosleep(new(unix.NsecToTimespec(int64(pollInterval))), nil) // time.Sleep would take a millisecond
	}
}

// classify records which of the threads never read from a disk, if one of the running threads is new.
// vCPUs and vhost workers may run for as long as the guest is busy, so waiting for them is futile.
func (f *pinFinder) classify(threads, running []int) {
	if !slices.ContainsFunc(running, func(thread int) bool { _, known := f.neverReads[thread]; return !known }) {
		return
	}
	nonReaders, err := f.nonReaders()
	if err != nil {
		return // the new threads count as readers until the next call
	}
	for _, thread := range threads {
		name, _ := f.readThreadFile(thread, "comm")
		f.neverReads[thread] = slices.Contains(nonReaders, thread) || strings.HasPrefix(name, "vhost-")
	}
}

// listThreads returns the threads of the process, and forgets those that have exited, whose IDs may
// be reused. A listing can omit a thread if another one exits meanwhile, so two listings must agree.
func (f *pinFinder) listThreads() ([]int, error) {
	var previous []string
	for range 1000 {
		dir, err := os.Open(fmt.Sprintf("/proc/%d/task", f.pid))
		if err != nil {
			return nil, err
		}
		names, err := dir.Readdirnames(0)
		if err = errors.Join(err, dir.Close()); err != nil {
			return nil, err
		}
		if previous == nil || !slices.Equal(names, previous) {
			previous = names
			continue
		}
		threads, neverReads := make([]int, len(names)), map[int]bool{}
		for i, name := range names {
			if threads[i], err = strconv.Atoi(name); err != nil {
				return nil, err
			}
			if value, known := f.neverReads[threads[i]]; known {
				neverReads[threads[i]] = value
			}
		}
		f.neverReads = neverReads
		return threads, nil
	}
	return nil, errors.New("the list of its threads keeps changing")
}

// completedCalls returns a text that changes whenever the thread returns from a read or a write, or
// "" if the kernel does not count them.
func (f *pinFinder) completedCalls(thread int) (counters string) {
	text, _ := f.readThreadFile(thread, "io")
	for line := range strings.Lines(text) {
		if strings.HasPrefix(line, "sysc") { // syscr and syscw
			counters += line
		}
	}
	return counters
}

func (f *pinFinder) readThreadFile(thread int, name string) (string, error) {
	path := fmt.Sprintf("/proc/%d/task/%d/%s", f.pid, thread, name)
	fd, err := unix.Open(path, unix.O_RDONLY|unix.O_CLOEXEC, 0)
	if err != nil {
		return "", &os.PathError{Op: "open", Path: path, Err: err}
	}
	defer unix.Close(fd)
	var text [512]byte
	n, err := unix.Read(fd, text[:])
	if err != nil {
		return "", &os.PathError{Op: "read", Path: path, Err: err}
	}
	return string(text[:n]), nil
}

// appendBuffers appends the pages of guest RAM that a system call reads into. call is the content of
// /proc/PID/task/TID/syscall: the call's number, followed by its arguments.
func (f *pinFinder) appendBuffers(pinned []pageRun, call string) ([]pageRun, error) {
	var number int
	var fd, address, length uint64
	if _, err := fmt.Sscan(call, &number); err != nil {
		return nil, fmt.Errorf("parse the system call %q: %w", call, err)
	}
	vectored := number == unix.SYS_READV || number == unix.SYS_PREADV || number == unix.SYS_PREADV2
	if !vectored && number != unix.SYS_READ && number != unix.SYS_PREAD64 {
		return pinned, nil
	}
	if _, err := fmt.Sscan(call, &number, &fd, &address, &length); err != nil {
		return nil, fmt.Errorf("parse the system call %q: %w", call, err)
	}
	buffers := []AddressRange{{address, length}}
	if vectored {
		var err error
		if buffers, err = f.readIovecs(address, min(length, maxIovecs)); err != nil {
			return nil, err
		}
	}
	for _, b := range buffers {
		if offset := b.Start - f.mapping.Start; offset < f.mapping.Length && b.Length > 0 {
			end := offset + min(b.Length, f.mapping.Length-offset)
			pinned = append(pinned, pageRun{offset / pageSize, (end+pageSize-1)/pageSize - offset/pageSize})
		}
	}
	return pinned, nil
}

// readIovecs reads an array of iovecs from the process. The array may have been freed or reused, but
// only after its read has returned, and the content is then irrelevant.
func (f *pinFinder) readIovecs(address, count uint64) ([]AddressRange, error) {
	if count == 0 {
		return nil, nil
	}
	buffers := make([]AddressRange, count) // an AddressRange has the layout of an iovec
	size := len(buffers) * int(unsafe.Sizeof(buffers[0]))
	local := unix.Iovec{Base: (*byte)(unsafe.Pointer(&buffers[0]))}
	local.SetLen(size)
	_, err := unix.ProcessVMReadv(f.pid, []unix.Iovec{local}, []unix.RemoteIovec{{Base: uintptr(address), Len: size}}, 0)
	if errors.Is(err, unix.EFAULT) {
		return nil, nil
	}
	return buffers, os.NewSyscallError("process_vm_readv", err)
}
