package guard

import (
	"fmt"
	"log/slog"
	"syscall"
	"time"

	"golang.org/x/sys/unix"
)

// refreezeInterval is how often the guard checks that a guest with an expired lease is still
// stopped. A stray SIGCONT would thaw the guest.
const refreeze = 10 * time.Millisecond

// scanMargin is the period before the deadline in which renewals skip the thread scan, because the
// scan can block.
const scanMargin = 500 * time.Millisecond

// eventLoop owns all state of a running guard. Its methods run on one thread and block only in
// epoll_wait.
type loop struct {
	launch *Launch
	child  *child
	peers  *peers
	lease  lease
	// isolation is the current policy for lease expiry.
	isolation Isolation
	pause     pauses
	userfault userfault
	side      *side
	hard      hardened

	epoll  int
	expiry alarm // fires at the lease deadline
	later  alarm // fires at the pause, kill or agent-stall deadline
	events [maxPeers + 8]unix.EpollEvent
	in     [maxMessage + 1]byte
	out    [maxMessage]byte

	frozen   bool
	resend   int64 // when to check the freeze again
	freezes  uint64
	freezeNS int64

	laterAt int64 // current setting of auxTimer

	ending Reason // empty unless QEMU is being terminated
	killAt int64  // when to send SIGKILL, or Forever
	status syscall.WaitStatus
	reaped bool
}

func newLoop(l *Launch, p *peers, s *side) (*loop, error) {
	g := &loop{
		launch: l, peers: p, side: s, pause: newPauses(), killAt: Forever, laterAt: Forever, epoll: -1,
		lease:     lease{epoch: l.Epoch, deadline: l.DeadlineNS, standby: l.Standby},
		isolation: l.Isolation, userfault: userfault{fd: -1, stalled: Forever},
	}
	var err error
	if g.epoll, err = unix.EpollCreate1(unix.EPOLL_CLOEXEC); err != nil {
		return nil, fmt.Errorf("create epoll: %w", err)
	}
	if g.expiry, err = newAlarm(); err != nil {
		return nil, fmt.Errorf("create lease timer: %w", err)
	}
	if g.later, err = newAlarm(); err != nil {
		return nil, fmt.Errorf("create pause timer: %w", err)
	}
	for _, fd := range []int{g.expiry.fd, g.later.fd, s.event} {
		if err := g.watch(fd, unix.EPOLLIN); err != nil {
			return nil, err
		}
	}
	// The listener is edge-triggered so that a connection that cannot be accepted (out of
	// descriptors) does not make the real-time thread spin.
	return g, g.watch(p.listen, unix.EPOLLIN|unix.EPOLLET)
}

func (g *loop) watch(fd int, events uint32) error {
	ev := unix.EpollEvent{Events: events, Fd: int32(fd)}
	if err := unix.EpollCtl(g.epoll, unix.EPOLL_CTL_ADD, fd, &ev); err != nil {
		return fmt.Errorf("watch descriptor %d: %w", fd, err)
	}
	return nil
}

// run handles events from the spawn of QEMU until QEMU has been reaped.
func (g *loop) run() error {
	if err := g.watch(g.child.pidfd, unix.EPOLLIN); err != nil {
		return err
	}
	g.rehearse()
	if err := g.armExpiry(); err != nil {
		return fmt.Errorf("arm lease timer: %w", err)
	}
	for !g.reaped {
		n, err := unix.EpollWait(g.epoll, g.events[:], -1)
		g.enforce(Now()) // must precede reading any message
		if err != nil && err != unix.EINTR {
			return fmt.Errorf("wait for events: %w", err)
		}
		for i := range max(n, 0) {
			g.dispatch(int(g.events[i].Fd), g.events[i].Events)
		}
		g.endings(Now())
	}
	return nil
}

func (g *loop) dispatch(fd int, events uint32) {
	switch fd {
	case g.expiry.fd:
		g.expiry.clear()
	case g.later.fd:
		g.later.clear()
	case g.side.event:
		g.sideNews()
	case g.child.pidfd:
		// All QEMU threads have exited, so there is no deadline left to meet. Reaping at real-time
		// priority can hog the CPU, because the kernel spins until readers of QEMU's /proc
		// directory release it.
		ordinary()
		g.status, g.reaped = g.child.reap()
	case g.peers.listen:
		for {
			p, more := g.peers.accept()
			if p != nil && g.watch(p.fd, unix.EPOLLIN) != nil {
				p.close()
			}
			if !more {
				return
			}
		}
	default:
		if p := g.peers.find(fd); p != nil {
			g.receive(p, events)
		}
	}
}

// enforceLease freezes the guest if the lease has expired.
func (g *loop) enforce(now int64) {
	if g.reaped || !g.lease.expired(now) || g.frozen && now < g.resend {
		return
	}
	g.resend = now + int64(refreeze)
	if g.frozen && g.child.stopped() {
		return // still stopped; no need to signal again
	}
	g.child.freeze()
	if g.frozen {
		return
	}
	g.frozen = true
	g.freezes++
	g.freezeNS = Now() - g.lease.deadline
	g.releaseMemory()
	switch {
	case g.ending != "":
		g.kill(g.ending) // a frozen QEMU cannot handle SIGTERM
	case g.isolation == Stop:
		g.kill(ReasonIsolated)
		g.side.note(slog.LevelWarn, "lease expired: guest stopped", g.freezeNS)
	default:
		g.side.note(slog.LevelWarn, "lease expired: guest frozen", g.freezeNS)
	}
}

// warmFreezePath does a dry run of the freeze path, so that its code, data and stack are resident
// and locked before the host can run short of memory.
func (g *loop) rehearse() {
	deepen()
	g.expiry.clear()
	g.enforce(0)
	g.child.touch()
	g.child.toAll(0)
	_ = g.child.stopped()
	g.side.note(slog.LevelDebug, "guard is ready", 0)
}

// growStack grows the stack beyond what the freeze path needs. Growing it at the deadline would
// require pages that are not locked yet.
//
//go:noinline
func deepen() byte {
	var room [8 << 10]byte
	return room[int(Now())&(len(room)-1)]
}

// applyDeadline thaws the guest if necessary and arms the timer for the new deadline.
func (g *loop) extend() {
	if g.frozen {
		g.frozen = false
		_ = g.child.signal(unix.SIGCONT)
		g.side.note(slog.LevelInfo, "lease renewed: guest thawed", 0)
	}
	if g.lease.deadline != Forever && g.lease.deadline-Now() > int64(scanMargin) {
		g.child.scan() // cache the thread IDs while the deadline is still far off
	}
	if err := g.armExpiry(); err != nil {
		// This cannot happen with a valid descriptor and time. Without a timer the lease would not
		// be enforced, so the guest must not run.
		g.kill(ReasonKilled)
	}
}

func (g *loop) armExpiry() error { return g.expiry.set(g.lease.deadline, int64(refreeze)) }

// handleTimeouts handles the agent-stall, pause and kill deadlines, and re-arms auxTimer.
func (g *loop) endings(now int64) {
	if now >= g.userfault.stalled {
		g.releaseMemory()
	}
	if g.pause.expire(now) {
		g.releaseMemory()
		g.resume("pause exceeded its bound: guest continued")
	}
	if now >= g.killAt {
		g.kill(g.ending)
	}
	if at := min(g.pause.due, g.killAt, g.userfault.stalled); at != g.laterAt && g.later.set(at, 0) == nil {
		g.laterAt = at
	}
}

// kill sends SIGKILL to QEMU. An exit reason that was set earlier takes precedence.
func (g *loop) kill(why Reason) {
	if g.ending == "" {
		g.ending = why
	}
	g.killAt = Forever
	_ = g.child.signal(unix.SIGKILL)
}

// terminate sends SIGTERM to QEMU and schedules SIGKILL after timeout. A frozen QEMU is killed
// immediately, because it must not be thawed to handle the signal.
func (g *loop) terminate(bound int64) {
	if g.ending == "" {
		g.ending = ReasonTerminated
	}
	if g.frozen {
		g.kill(g.ending)
		return
	}
	now := Now()
	g.killAt = min(g.killAt, now+min(bound, Forever-1-now))
	_ = g.child.signal(unix.SIGTERM)
}

// resume logs why and asks the background worker to resume the guest. The caller has already marked
// the pause as aborted.
func (g *loop) resume(why string) {
	g.side.note(slog.LevelWarn, why, int64(g.pause.id))
	if g.pause.wantResume() {
		g.side.askResume()
	}
}

func (g *loop) sideNews() {
	terminate, resumed := g.side.news()
	if terminate {
		g.terminate(int64(g.launch.StopBound()))
	}
	if done := g.side.injected.Swap(nil); done != nil {
		g.userfaultCreated(done.fd)
	}
	if resumed && g.pause.resumeDone() {
		g.side.askResume()
	}
}

func (g *loop) close() {
	for _, fd := range []int{g.epoll, g.expiry.fd, g.later.fd} {
		_ = unix.Close(fd)
	}
}
