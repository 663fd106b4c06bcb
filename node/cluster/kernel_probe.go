package cluster

import (
	"context"
	"errors"
	"net"
	"net/netip"
	"slices"
	"time"

	"golang.org/x/sys/unix"

	"vmctl/ha"
	"vmctl/node/task"
	"vmctl/vm/network"
)

const (
	// probeLifetime is the number of rounds for which a probe waits for its answer.
	probeLifetime = 25
	// maxUnansweredRounds ends a silence, because the lease has decided by then. It also keeps a firewall that
	// drops only the probes from causing one silence after another.
	maxUnansweredRounds = 100
	// idleProbeInterval applies until the first answer, and after maxUnansweredRounds.
	idleProbeInterval = 100 * time.Millisecond
)

// kernelProbes is the network as KernelProber sees it.
type kernelProbes interface {
	// send starts one probe on every path, and reports whether all have left or found their path down.
	send() bool
	// collect reports whether any probe has been answered since the last call.
	collect() bool
	// sinceLastSegment returns when any TCP connection last heard the node, or 0 if that is unknown.
	sinceLastSegment() time.Duration
}

// KernelProber measures for how long another node's kernel has been silent on all paths. A probe is a TCP
// connect to the node's port. The kernel accepts or refuses it, whatever its agent does.
type KernelProber struct {
	// Addrs returns the node's address on every path, or none if it must not be probed.
	Addrs func() []netip.AddrPort
	// OnSilence is called after each round with a silence of at least ha.KernelSilenceReport, and with 0 when
	// that ends. OnAnswering is called when the node begins or ceases to answer probes.
	OnSilence   func(time.Duration)
	OnAnswering func(bool)
}

// Run probes until ctx is done.
func (p KernelProber) Run(ctx context.Context) {
	probes := &tcpProbes{addrs: p.Addrs}
	defer probes.close()
	p.run(ctx, probes)
}

// run counts rounds instead of reading a clock, and looks for answers just before it reports. A delay of this
// process therefore never lengthens a silence.
func (p KernelProber) run(ctx context.Context, probes kernelProbes) {
	unanswered, wasAnswering, wasSilent := maxUnansweredRounds, false, false
	defer p.OnAnswering(false)
	for {
		isSent := probes.send()
		if wasAnswering {
			task.Sleep(ctx, ha.KernelProbeInterval)
		} else {
			task.Sleep(ctx, idleProbeInterval)
		}
		switch {
		case ctx.Err() != nil:
			return
		case probes.collect():
			unanswered = 0
		case isSent:
			unanswered++
		default: // a path that was not probed may work
			unanswered = maxUnansweredRounds
		}
		isAnswering, silence := unanswered < maxUnansweredRounds, time.Duration(0)
		if isAnswering != wasAnswering {
			p.OnAnswering(isAnswering)
		}
		if isAnswering {
			silence = time.Duration(unanswered) * ha.KernelProbeInterval
		}
		if silence >= ha.KernelSilenceReport { // a saturated link delays or drops probes, but then carries other segments
			silence = min(silence, probes.sinceLastSegment())
		}
		isSilent := silence >= ha.KernelSilenceReport
		if isSilent {
			p.OnSilence(silence)
		} else if wasSilent {
			p.OnSilence(0)
		}
		wasAnswering, wasSilent = isAnswering, isSilent
	}
}

// tcpProbes implements kernelProbes with non-blocking sockets, whose answers wait in the kernel.
type tcpProbes struct {
	addrs   func() []netip.AddrPort
	targets []netip.Addr // of the last round
	round   int
	pending []pendingProbe
}

type pendingProbe struct{ fd, round int }

func (t *tcpProbes) send() bool {
	addrs := t.addrs()
	t.round, t.targets = t.round+1, t.targets[:0]
	isSent := len(addrs) > 0
	for _, addr := range addrs {
		t.targets = append(t.targets, addr.Addr().WithZone(""))
		fd, err := startConnect(addr)
		if err == nil {
			t.pending = append(t.pending, pendingProbe{fd, t.round})
		}
		// A direct cable loses its carrier, and possibly its route, with the other host's power.
		isSent = isSent && (err == nil || errors.Is(err, unix.ENETUNREACH) || errors.Is(err, unix.EHOSTUNREACH))
	}
	return isSent
}

// startConnect returns a connecting socket that is reset when it is closed, and so leaves no state on either host.
func startConnect(addr netip.AddrPort) (fd int, err error) {
	family, to := socketAddr(addr)
	if fd, err = unix.Socket(family, unix.SOCK_STREAM|unix.SOCK_NONBLOCK|unix.SOCK_CLOEXEC, 0); err != nil {
		return -1, err
	}
	if err = unix.SetsockoptLinger(fd, unix.SOL_SOCKET, unix.SO_LINGER, &unix.Linger{Onoff: 1}); err == nil {
		err = unix.Connect(fd, to)
	}
	if err != nil && !errors.Is(err, unix.EINPROGRESS) {
		return -1, errors.Join(err, unix.Close(fd))
	}
	return fd, nil
}

func socketAddr(addr netip.AddrPort) (family int, _ unix.Sockaddr) {
	if addr.Addr().Is4() {
		return unix.AF_INET, &unix.SockaddrInet4{Addr: addr.Addr().As4(), Port: int(addr.Port())}
	}
	to := &unix.SockaddrInet6{Addr: addr.Addr().As16(), Port: int(addr.Port())}
	if zone := addr.Addr().Zone(); zone != "" {
		if link, err := net.InterfaceByName(zone); err == nil {
			to.ZoneId = uint32(link.Index)
		}
	}
	return unix.AF_INET6, to
}

func (t *tcpProbes) collect() (isAnswered bool) {
	t.pending = slices.DeleteFunc(t.pending, func(probe pendingProbe) bool {
		_, notConnected := unix.Getpeername(probe.fd)
		code, _ := unix.GetsockoptInt(probe.fd, unix.SOL_SOCKET, unix.SO_ERROR)
		hasAnswer := notConnected == nil || unix.Errno(code) == unix.ECONNREFUSED || unix.Errno(code) == unix.ECONNRESET
		isAnswered = isAnswered || hasAnswer
		if !hasAnswer && code == 0 && t.round-probe.round < probeLifetime {
			return false
		}
		_ = unix.Close(probe.fd)
		return true
	})
	return isAnswered
}

func (t *tcpProbes) sinceLastSegment() time.Duration {
	since, _ := network.SinceLastSegment(t.targets)
	return since
}

func (t *tcpProbes) close() {
	for _, probe := range t.pending {
		_ = unix.Close(probe.fd)
	}
}

// ProbeAddrs returns a node's address on each path. A host name counts once a lease connection has resolved it.
func (m *Members) ProbeAddrs(node string) (addrs []netip.AddrPort) {
	for _, path := range m.PeerPaths(node) {
		addr, err := netip.ParseAddrPort(path.Addr)
		if err != nil {
			addr, err = netip.ParseAddrPort(path.remote)
		}
		if err == nil {
			addrs = append(addrs, netip.AddrPortFrom(addr.Addr().Unmap(), addr.Port()))
		}
	}
	return addrs
}

// SetAnswersProbes stores the result of AnswersProbes.
func (m *Members) SetAnswersProbes(node string, answers bool) {
	m.observed.answering.Store(node, answers)
}

// AnswersProbes reports whether a node is being probed, and its kernel has answered lately.
func (m *Members) AnswersProbes(node string) bool {
	answers, _ := m.observed.answering.Load(node)
	return answers == true
}
