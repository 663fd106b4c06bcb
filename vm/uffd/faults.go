package uffd

import (
	"encoding/binary"
	"errors"
	"math/bits"
	"os"
	"runtime"
	"sync"

	"golang.org/x/sys/unix"
)

const (
	messageSize = 32 // struct uffd_msg
	// faultAround is the number of write faults in a group of 64 pages after which the whole group
	// is marked dirty and unprotected. The checkpoint then hashes the group to find the changed
	// pages. That costs about as much as those faults, but does not block a vCPU.
	faultAround = 3
	// handlerNice is the nice value of the fault handler's thread. It lets the handler run before
	// the agent's other threads, because a vCPU blocks on every fault. Real-time priority could
	// livelock with the Go runtime's spinning.
	handlerNice = -19
	// spareProcessors is added to GOMAXPROCS so that a fault handler does not queue behind
	// goroutines that hash and compress. Such queueing would stall a vCPU for up to 10 ms per page.
	spareProcessors = 8
)

var addSpareProcessors = sync.OnceFunc(func() { runtime.GOMAXPROCS(runtime.GOMAXPROCS(0) + spareProcessors) })

// faultHandler handles the userfaultfd write faults of guest RAM in Sync mode. It records each page
// as dirty and unprotects it, which wakes the writer.
type faultHandler struct {
	fd      int
	stopFD  int // eventfd
	mapping AddressRange
	done    chan struct{}

	// mu makes recording and unprotecting a page atomic. Otherwise a page could be unprotected
	// after Collect has removed it from the dirty set and protected it.
	mu         sync.Mutex
	dirty      []uint64 // bitmap, one bit per page
	dirtyWords []int    // indexes of the non-zero words in dirty
	err        error
}

func startFaultHandler(fd int, mapping AddressRange) (*faultHandler, error) {
	if err := unix.SetNonblock(fd, true); err != nil {
		return nil, os.NewSyscallError("fcntl", err)
	}
	stop, err := unix.Eventfd(0, unix.EFD_CLOEXEC)
	if err != nil {
		return nil, os.NewSyscallError("eventfd", err)
	}
	addSpareProcessors()
	h := &faultHandler{fd: fd, stopFD: stop, mapping: mapping, done: make(chan struct{}), dirty: make([]uint64, (mapping.Length/pageSize+63)/64)}
	go func() {
		defer close(h.done)
		if err := h.run(); err != nil {
			h.mu.Lock()
			h.err = err
			h.mu.Unlock()
			_ = Unregister(fd, mapping) // the guest must not block on a failed handler
		}
	}()
	return h, nil
}

func (h *faultHandler) run() error {
	// Unlock the thread on return, or Go would end it. If the thread had earlier started a child
	// process, the parent-death signal would then kill that child.
	runtime.LockOSThread()
	defer runtime.UnlockOSThread()
	if priority, err := unix.Getpriority(unix.PRIO_PROCESS, 0); err == nil && unix.Setpriority(unix.PRIO_PROCESS, 0, handlerNice) == nil {
		defer unix.Setpriority(unix.PRIO_PROCESS, 0, 20-priority) // the system call returns 20 - nice
	}
	pollFDs := []unix.PollFd{{Fd: int32(h.fd), Events: unix.POLLIN}, {Fd: int32(h.stopFD), Events: unix.POLLIN}}
	var messages [64 * messageSize]byte
	for {
		if _, err := unix.Poll(pollFDs, -1); err != nil && err != unix.EINTR {
			return os.NewSyscallError("poll", err)
		}
		if pollFDs[1].Revents != 0 {
			return nil
		}
		n, err := unix.Read(h.fd, messages[:])
		if err != nil && err != unix.EAGAIN && err != unix.EINTR {
			return os.NewSyscallError("read", err)
		}
		for at := 0; at < n; at += messageSize {
			if messages[at] != eventPageFault {
				continue
			}
			if err := h.resolve(binary.NativeEndian.Uint64(messages[at+16:]) &^ (pageSize - 1)); err != nil {
				return err
			}
		}
	}
}

func (h *faultHandler) resolve(address uint64) error {
	h.mu.Lock()
	defer h.mu.Unlock()
	unprotect := AddressRange{address, pageSize}
	if page := (address - h.mapping.Start) / pageSize; page < h.mapping.Length/pageSize {
		word := h.markDirty(page)
		if first := page &^ 63; bits.OnesCount64(*word) >= faultAround && (first+64)*pageSize <= h.mapping.Length {
			*word, unprotect = ^uint64(0), AddressRange{h.mapping.Start + first*pageSize, 64 * pageSize}
		}
	}
	err := writeProtect(h.fd, unprotect, false)
	if errors.Is(err, unix.ENOENT) { // the guard has unregistered the range
		return wake(h.fd, AddressRange{address, pageSize})
	}
	return err
}

// markDirty records a page and returns its word of the bitmap. The caller holds h.mu.
func (h *faultHandler) markDirty(page uint64) *uint64 {
	word := &h.dirty[page/64]
	if *word == 0 {
		h.dirtyWords = append(h.dirtyWords, int(page/64))
	}
	*word |= 1 << (page % 64)
	return word
}

// keepDirty records a page that stays writable, and so causes no fault.
func (h *faultHandler) keepDirty(page uint64) {
	h.mu.Lock()
	defer h.mu.Unlock()
	h.markDirty(page)
}

// forEachDirty calls the function each for every run of dirty pages in r, which must be aligned to
// 2 MiB chunks. If reset is set, it clears the whole dirty set.
func (h *faultHandler) forEachDirty(r AddressRange, reset bool, each func(AddressRange) error) error {
	var runs []AddressRange
	h.mu.Lock()
	for _, index := range h.dirtyWords {
		base := h.mapping.Start + uint64(index)*64*pageSize
		for word := h.dirty[index]; word != 0 && base >= r.Start && base < r.end(); {
			first := bits.TrailingZeros64(word)
			count := bits.TrailingZeros64(^(word >> first))
			runs = append(runs, AddressRange{base + uint64(first)*pageSize, uint64(count) * pageSize})
			word &^= (1<<count - 1) << first
		}
		if reset {
			h.dirty[index] = 0
		}
	}
	if reset {
		h.dirtyWords = h.dirtyWords[:0]
	}
	err := h.err
	h.mu.Unlock()
	for i := 0; i < len(runs) && err == nil; i++ {
		err = each(runs[i])
	}
	return err
}

func (h *faultHandler) close() {
	_, _ = unix.Write(h.stopFD, binary.NativeEndian.AppendUint64(nil, 1))
	<-h.done
	_ = unix.Close(h.stopFD)
}
