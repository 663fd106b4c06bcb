package guard

import (
	"context"
	"errors"
	"fmt"
	"os"
	"strconv"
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
	timers []int // each sends SIGSTOP to QEMU from the interrupt of another CPU, in case one CPU hangs
	dueAt  int64 // when the timers fire, or NoLeaseDeadline

	cutoffMap *ebpf.Map     // for the packet filters; nil if the host forbids BPF
	cutoff    *atomic.Int64 // the only value of that map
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
	for cpu := 0; len(b.timers) < min(2, allowed.Count()); cpu++ {
		if !allowed.IsSet(cpu) {
			continue
		}
		fd, err := unix.PerfEventOpen(&clock, -1, cpu, -1, unix.PERF_FLAG_FD_CLOEXEC)
		if err != nil {
			return os.NewSyscallError("perf_event_open", err)
		}
		b.timers = append(b.timers, fd)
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
	b.cutoffMap, b.cutoff = m, (*atomic.Int64)(value)
	return nil
}

// arm follows each change of the deadline. It reports whether the timers may have stopped QEMU for the previous one.
func (b *backstop) arm(deadline int64) (mayHaveFired bool, err error) {
	previous := b.dueAt
	b.dueAt = deadline + min(backstopDelay, NoLeaseDeadline-deadline)
	b.cutoff.Store(b.dueAt)
	if b.dueAt == NoLeaseDeadline {
		b.stopTimers()
		return boottime.NowNS() >= previous, nil
	}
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

// DupCutoffMap returns a BPF array whose only value is the time, on CLOCK_BOOTTIME, from which the guest must send no packet.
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
