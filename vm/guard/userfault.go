package guard

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"os"
	"slices"
	"strconv"

	"vmctl/vm/uffd"

	"golang.org/x/sys/unix"
)

// uffdModes lists the dirty page tracking modes, indexed by their number in the guard's protocol.
var uffdModes = [...]uffd.WriteFaultMode{uffd.Async, uffd.Sync}

// errDeferred means that the reply to a request will be sent later.
var errDeferred = errors.New("the answer is deferred")

// userfault holds QEMU's userfaultfd, which the guard keeps open across agent restarts. Only the
// loop accesses it.
type userfault struct {
	fd   int // -1 if there is none
	mode uint64

	requested   bool   // the guard tries only once to create a userfaultfd inside QEMU
	tag, serial uint64 // tag and connection of the request that waits for the userfaultfd to be created

	supervised  uffd.AddressRange // guest RAM whose writes wait for the agent's fault handler, in uffd.Sync mode
	agentSerial uint64            // serial number of the connection of the agent that handles those faults
	stallAt     int64             // when the agent is considered stalled, or NoLeaseDeadline
}

// injection is the result of uffd.InjectIntoProcess.
type injection struct{ fd int }

// createUserfault starts to create a userfaultfd inside QEMU with ptrace. The work runs in the
// background, because it waits for QEMU.
func (g *eventLoop) createUserfault(p *clientConn, r *request) error {
	if r.args[0] >= uint64(len(uffdModes)) || g.userfault.requested {
		return errMalformed
	}
	g.userfault = userfault{fd: -1, stallAt: NoLeaseDeadline, mode: r.args[0], requested: true, tag: r.tag, serial: p.serial}
	pid, pidfd, mode := g.child.pid, g.child.pidfd, uffdModes[r.args[0]]
	g.background.jobs <- func() {
		fd, err := uffd.InjectIntoProcess(pid, pidfd, mode)
		if err != nil {
			g.background.log.Warn("QEMU has no userfaultfd, so checkpoints hash all of its memory", "error", err)
		}
		g.background.injected.Store(&injection{fd})
		g.background.wake()
	}
	return errDeferred
}

// userfaultCreated stores the descriptor and sends the deferred reply.
func (g *eventLoop) userfaultCreated(fd int) {
	u := &g.userfault
	out := appendOK(g.out[:0], u.tag)
	if u.fd = fd; fd < 0 {
		out = appendError(g.out[:0], u.tag, errNoUserfault)
	}
	for i := range g.server.slots {
		if p := &g.server.slots[i]; p.fd >= 0 && p.serial == u.serial && !p.send(out) {
			g.drop(p)
		}
	}
}

// agentStallTimeout is how long the agent may go without a heartbeat while it handles the write
// faults of guest RAM. After that, the guard lifts the write protection so that the guest does not
// hang. Lease expiry would do the same, but some guests have no lease.
const agentStallTimeout = 3 * uffd.GuardHeartbeatInterval

// unprotectMemory lifts the write protection of guest RAM, which wakes the QEMU threads that wait
// for the agent's fault handler. A thread that waits inside KVM cannot be frozen, and a guest must
// not hang because its agent died.
func (g *eventLoop) unprotectMemory() {
	u := &g.userfault
	if u.stallAt = NoLeaseDeadline; u.supervised.Length == 0 {
		return
	}
	select {
	case g.background.unprotectRequests <- unprotectRequest{u.fd, u.supervised}:
	default: // a request is already queued
	}
}

type unprotectRequest struct {
	fd     int
	memory uffd.AddressRange
}

// runUserfaultWorker runs the operations that may block on QEMU's address space.
func (b *background) runUserfaultWorker(ctx context.Context) {
	for {
		select {
		case <-ctx.Done():
			return
		case job := <-b.jobs:
			job()
		case r := <-b.unprotectRequests:
			if err := uffd.Unregister(r.fd, r.memory); err != nil {
				b.log.Log(ctx, slog.LevelDebug, "cannot end the write protection of guest RAM", "error", err)
			}
		}
	}
}

// CreateUserfaultFD asks the guard to create a userfaultfd inside QEMU for dirty page tracking,
// which is possible only once. Call it before the guest first runs, because in uffd.Sync mode QEMU
// has /dev/userfaultfd open during the call, and guest code must not run meanwhile.
func (c *Client) CreateUserfaultFD(ctx context.Context, mode uffd.WriteFaultMode) error {
	_, err := c.call(ctx, verbUffdCreate, uint64(slices.Index(uffdModes[:], mode)))
	return err
}

// DupUserfaultFD returns a duplicate of QEMU's userfaultfd.
func (c *Client) DupUserfaultFD(ctx context.Context) (*os.File, uffd.WriteFaultMode, error) {
	fields, err := c.call(ctx, verbUffd)
	switch {
	case errors.Is(err, errMalformed):
		return nil, "", errors.New("an older vmctl has started the guest's QEMU; a restart or a live migration of the guest enables dirty page tracking")
	case errors.Is(err, errNoUserfault):
		return nil, "", fmt.Errorf("%w; %s has the reason", errNoUserfault, c.launch.LogPath)
	case err != nil:
		return nil, "", err
	case len(fields) < 2:
		return nil, "", fmt.Errorf("%w: %q", errMalformed, fields)
	}
	guardFD, badFD := strconv.Atoi(fields[0])
	mode, badMode := strconv.ParseUint(fields[1], 10, 8)
	if badFD != nil || badMode != nil || mode >= uint64(len(uffdModes)) {
		return nil, "", fmt.Errorf("%w: %q", errMalformed, fields)
	}
	fd, err := c.dupGuardFD(guardFD)
	if err != nil {
		return nil, "", fmt.Errorf("get the userfaultfd from the guard of %s: %w", c.launch.Guest.Name, err)
	}
	return os.NewFile(uintptr(fd), "userfaultfd"), uffdModes[mode], nil
}

// dupGuardFD duplicates one of the guard's descriptors into this process.
func (c *Client) dupGuardFD(guardFD int) (int, error) {
	guard, err := peerCred(c.conn)
	if err != nil {
		return -1, err
	}
	pidfd, err := unix.PidfdOpen(int(guard.Pid), 0)
	if err != nil {
		return -1, os.NewSyscallError("pidfd_open", err)
	}
	defer unix.Close(pidfd)
	fd, err := unix.PidfdGetfd(pidfd, guardFD, 0)
	return fd, os.NewSyscallError("pidfd_getfd", err)
}

// RenewWriteFaultWatchdog tells the guard that this client handles the write faults of a memory
// range. The client must repeat the call every uffd.GuardHeartbeatInterval, and an empty range cancels it. So
// that the guest cannot hang, the guard lifts the range's write protection in these cases:
//   - The guard freezes the guest or aborts a checkpoint pause.
//   - This connection closes, or the call is not repeated.
func (c *Client) RenewWriteFaultWatchdog(ctx context.Context, memory uffd.AddressRange) error {
	_, err := c.call(ctx, verbUffdSupervise, memory.Start, memory.Length)
	return err
}
