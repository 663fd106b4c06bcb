package guard

import (
	"context"
	"errors"
	"fmt"
	"os"
	"strconv"
	"strings"
	"sync/atomic"
	"time"
	"unsafe"

	"github.com/cilium/ebpf"
	"golang.org/x/sys/unix"

	"vmctl/vm/boottime"
)

// backstopDelay is how long after a deadline the kernel acts. A working guard has frozen the guest by then.
const backstopDelay = int64(50 * time.Millisecond)

// backstop makes the kernel enforce the lease, which it does even while no process of vmctl can run.
type backstop struct {
	// timers send SIGSTOP from their interrupt. There are two on each of two CPUs, in case one CPU hangs. The first of a CPU signals QEMU,
	// and the second one of its threads.
	timers []int
	thread int   // that thread, or 0
	dueAt  int64 // when the timers fire, or NoLeaseDeadline

	cutoffMap *ebpf.Map     // for the packet filters; nil if the host forbids BPF
	cutoff    *atomic.Int64 // the only value of that map
	offset    int64         // how far this time namespace is ahead of the filters' clock
}

func newBackstop() *backstop { return &backstop{dueAt: NoLeaseDeadline, cutoff: new(atomic.Int64)} }

// open must precede the start of QEMU, which leaves the jail's seccomp filter on this thread. After an error, the backstop has the
// parts that the host allows.
func (b *backstop) open() error { return errors.Join(b.openTimers(), b.openCutoffMap()) }

// CheckBackstop returns why this host's kernel cannot enforce a lease by itself, or nil.
func CheckBackstop() error {
	if _, err := unix.PidfdGetfd(-1, 0, 0); err != unix.EBADF { // the agent gets the cutoff that way
		return os.NewSyscallError("pidfd_getfd", err)
	}
	b := newBackstop()
	defer b.close()
	return b.open()
}

// openTimers uses perf's CPU clock, because no other timer can signal another process.
func (b *backstop) openTimers() error {
	var allowed unix.CPUSet
	if err := unix.SchedGetaffinity(0, &allowed); err != nil {
		return os.NewSyscallError("sched_getaffinity", err)
	}
	clock := unix.PerfEventAttr{
		Size: unix.PERF_ATTR_SIZE_VER0, Type: unix.PERF_TYPE_SOFTWARE, Config: unix.PERF_COUNT_SW_CPU_CLOCK,
		Sample: uint64(time.Hour), Bits: unix.PerfBitDisabled,
	}
	for cpu := 0; len(b.timers) < 2*min(2, allowed.Count()); cpu++ {
		for n := 0; n < 2 && allowed.IsSet(cpu); n++ {
			fd, err := unix.PerfEventOpen(&clock, -1, cpu, -1, unix.PERF_FLAG_FD_CLOEXEC)
			if err != nil {
				return os.NewSyscallError("perf_event_open", err)
			}
			b.timers = append(b.timers, fd)
		}
	}
	return nil
}

func (b *backstop) directAt(pid int) error {
	for _, fd := range b.timers {
		for _, setting := range [][2]int{{unix.F_SETOWN, pid}, {unix.F_SETSIG, int(unix.SIGSTOP)}, {unix.F_SETFL, unix.O_ASYNC}} {
			if _, err := unix.FcntlInt(uintptr(fd), setting[0], setting[1]); err != nil {
				return fmt.Errorf("direct a timer's signal at QEMU: %w", err)
			}
		}
	}
	return nil
}

// directAtThread adds a second recipient. The kernel gives a process's signal to its main thread, even if that hangs on a dead drive,
// and the vCPUs then run on. Any thread that handles the signal stops them all.
func (b *backstop) directAtThread(tid int) {
	if tid == 0 || tid == b.thread {
		return
	}
	const ownerIsThread = 0 // F_OWNER_TID
	owner := [2]int32{ownerIsThread, int32(tid)}
	for i := 1; i < len(b.timers); i += 2 {
		if _, _, errno := unix.Syscall(unix.SYS_FCNTL, uintptr(b.timers[i]), unix.F_SETOWN_EX, uintptr(unsafe.Pointer(&owner))); errno != 0 {
			return // the thread has ended, and the next renewal finds another
		}
	}
	b.thread = tid
}

// boottimeOffset returns how far CLOCK_BOOTTIME is ahead of the host's, as it may be in a container.
func boottimeOffset() int64 {
	offsets, _ := os.ReadFile("/proc/self/timens_offsets") // a kernel without that file has no time namespaces
	_, line, _ := strings.Cut(string(offsets), "boottime")
	var seconds, nanoseconds int64
	_, _ = fmt.Sscan(line, &seconds, &nanoseconds)
	return seconds*int64(time.Second) + nanoseconds
}

func (b *backstop) openCutoffMap() error {
	m, err := ebpf.NewMap(&ebpf.MapSpec{Type: ebpf.Array, KeySize: 4, ValueSize: 8, MaxEntries: 1, Flags: unix.BPF_F_MMAPABLE})
	if errors.Is(err, os.ErrPermission) { // the library's text gives advice to Go programmers
		err = os.ErrPermission
	}
	if err != nil {
		return fmt.Errorf("create a BPF map: %w", err)
	}
	value, err := unix.MmapPtr(m.FD(), 0, nil, 8, unix.PROT_READ|unix.PROT_WRITE, unix.MAP_SHARED)
	if err != nil {
		return errors.Join(fmt.Errorf("access a BPF map: %w", err), m.Close())
	}
	b.cutoffMap, b.cutoff, b.offset = m, (*atomic.Int64)(value), boottimeOffset()
	return nil
}

// arm follows each change of the deadline. It reports whether the timers may have stopped QEMU for the previous one.
func (b *backstop) arm(deadline int64) (mayHaveFired bool, err error) {
	previous := b.dueAt
	b.dueAt = deadline + min(backstopDelay, NoLeaseDeadline-deadline)
	if b.dueAt == NoLeaseDeadline {
		b.cutoff.Store(NoLeaseDeadline)
		b.stopTimers()
		return boottime.NowNS() >= previous, nil
	}
	b.cutoff.Store(max(b.dueAt-b.offset, 0))
	for _, fd := range b.timers {
		period := max(b.dueAt-boottime.NowNS(), backstopDelay)
		if _, _, errno := unix.Syscall(unix.SYS_IOCTL, uintptr(fd), unix.PERF_EVENT_IOC_PERIOD, uintptr(unsafe.Pointer(&period))); errno != 0 {
			return false, errno
		}
		if err := unix.IoctlSetInt(fd, unix.PERF_EVENT_IOC_ENABLE, 0); err != nil {
			return false, err
		}
	}
	return boottime.NowNS() >= previous, nil
}

func (b *backstop) stopTimers() {
	for _, fd := range b.timers {
		_ = unix.IoctlSetInt(fd, unix.PERF_EVENT_IOC_DISABLE, 0) // cannot fail
	}
}

func (b *backstop) close() {
	for _, fd := range b.timers {
		_ = unix.Close(fd)
	}
	if b.cutoffMap != nil {
		_, _ = unix.MunmapPtr(unsafe.Pointer(b.cutoff), 8), b.cutoffMap.Close()
	}
}

// DupCutoffMap returns a BPF array whose only value is the time, on the host's CLOCK_BOOTTIME, from which the guest must send no packet.
// The guard advances that time with each renewal. The result is nil if the guard is of release 0.3.0, or its host forbids BPF.
func (c *Client) DupCutoffMap(ctx context.Context) (*ebpf.Map, error) {
	fields, err := c.call(ctx, verbCutoffMap)
	if errors.Is(err, errMalformed) || err == nil && len(fields) == 0 {
		return nil, nil
	}
	if err != nil {
		return nil, err
	}
	fd, err := strconv.Atoi(fields[0])
	if err == nil {
		fd, err = c.dupGuardFD(fd)
	}
	if err != nil {
		return nil, fmt.Errorf("get the lease's BPF map from the guard of %s: %w", c.launch.Guest.Name, err)
	}
	return ebpf.NewMapFromFD(fd)
}
