package guard

import (
	"math"
	"os"

	"golang.org/x/sys/unix"

	"vmctl/vm/boottime"
	"vmctl/vm/uffd"
)

// receive handles one packet from a client. epoll reports the socket again if more are queued, so
// one client cannot starve the others.
func (g *eventLoop) receive(p *clientConn, events uint32) {
	if events&unix.EPOLLIN == 0 {
		g.drop(p)
		return
	}
	n, err := unix.Read(p.fd, g.in[:])
	if err == unix.EAGAIN || err == unix.EINTR {
		return
	}
	if err != nil || n <= 0 || n > maxMessage {
		g.drop(p)
		return
	}
	r, err := decodeRequest(g.in[:n])
	out := g.out[:0]
	if err == nil {
		// The deadline may have passed since the loop woke up, and a missed deadline must be
		// enforced before the request takes effect.
		g.enforceLease(boottime.NowNS())
		out, err = g.handleRequest(appendOK(out, r.tag), p, &r)
	}
	if err == errDeferred {
		return
	}
	if err != nil {
		out = appendError(g.out[:0], r.tag, err)
	}
	if r.tag == 0 || !p.send(out) {
		g.drop(p)
	}
}

// drop closes a client's connection. If the client had paused the guest for a checkpoint, the guard
// resumes the guest. If the client was handling write faults for dirty page tracking, the guard
// lifts the write protection of guest RAM.
func (g *eventLoop) drop(p *clientConn) {
	serial := p.serial
	p.close()
	if g.userfault.agentSerial == serial {
		g.unprotectMemory()
		g.userfault.supervised = uffd.AddressRange{}
	}
	if g.pause.drop(serial) {
		g.resume("the agent disconnected during a checkpoint pause: guest resumed")
	}
}

// handleRequest executes one request and appends the reply fields that follow "ok".
func (g *eventLoop) handleRequest(out []byte, p *clientConn, r *request) ([]byte, error) {
	now := boottime.NowNS()
	switch r.verb {
	case verbStatus:
		s := g.currentStatus()
		return s.append(out), nil
	case verbKill:
		g.kill(ReasonKilled)
		return out, nil
	case verbTerminate:
		g.terminate(int64(r.args[0]))
		return out, nil
	case verbRevoke:
		err := g.lease.checkRevoke(r.args[0])
		if err == nil {
			g.kill(ReasonRevoked)
		}
		return out, err
	case verbPauseEnd:
		ended, err := g.pause.end(r.args[0])
		var n uint64
		if ended {
			n = 1
		}
		return appendNumber(out, n), err
	}
	if g.exitReason != "" {
		return out, ErrGone
	}
	switch r.verb {
	case verbRenew:
		err := g.lease.renew(now, r.args[0], int64(r.args[1]))
		return g.finishRenewal(out, err)
	case verbClaim:
		err := g.lease.claim(now, r.args[0], int64(r.args[1]))
		return g.finishRenewal(out, err)
	case verbIsolation:
		if r.args[0] >= uint64(len(isolations)) {
			return out, errMalformed
		}
		g.isolation = isolations[r.args[0]]
		return out, nil
	case verbCutoffMap:
		if m := g.backstop.cutoffMap; m != nil {
			out = appendNumber(out, uint64(m.FD()))
		}
		return out, nil
	case verbUffdCreate:
		return out, g.createUserfault(p, r)
	case verbUffd, verbUffdSupervise:
		if g.userfault.fd < 0 {
			return out, errNoUserfault
		}
		if r.verb == verbUffd {
			return appendNumber(appendNumber(out, uint64(g.userfault.fd)), g.userfault.mode), nil
		}
		g.userfault.supervised, g.userfault.agentSerial = uffd.AddressRange{Start: r.args[0], Length: r.args[1]}, p.serial
		g.userfault.stallAt = now + int64(agentStallTimeout)
		return out, nil
	case verbPauseBegin:
		if r.args[1] > math.MaxInt64 || g.launch.QMPSocket == "" {
			return out, errMalformed
		}
		if g.lease.standby {
			return out, errUnclaimed // refused, because the guard would resume the standby QEMU if the pause timed out
		}
		return out, g.pause.begin(now, r.args[0], int64(r.args[1]), p.serial)
	}
	return out, errMalformed
}

func (g *eventLoop) finishRenewal(out []byte, err error) ([]byte, error) {
	if err != nil {
		return out, err
	}
	g.applyDeadline()
	return appendNumber(out, uint64(g.lease.deadline)), nil
}

func (g *eventLoop) currentStatus() Status {
	s := Status{
		GuardPID: os.Getpid(), PID: g.child.pid, StartTime: g.child.startTicks,
		UUID: g.launch.Guest.UUID, LaunchID: g.launch.ID,
		Epoch: g.lease.epoch, Deadline: g.lease.deadline, Standby: g.lease.standby,
		Frozen: g.frozen, Freezes: g.freezes, LastFreezeLatencyNS: g.freezeNS, Terminating: g.exitReason != "",
		PauseAborted: g.pause.open && g.pause.aborted, LastPauseID: g.pause.lastID, Resuming: g.pause.resuming,
		MemoryLocked: g.hardening.locked, RealTime: g.hardening.realTime,
	}
	if g.pause.open {
		s.OpenPauseID = g.pause.id
	}
	s.AllThreadsStopped = g.frozen && g.child.isStopped()
	return s
}
