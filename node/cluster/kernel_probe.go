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
	"vmctl/vm/network"
	"vmctl/vm/wait"
)

const (
	// probeLifetime is how long a probe waits for its answer. It ends before the kernel repeats the SYN.
	probeLifetime = 800 * time.Millisecond
	// maxUnansweredRounds ends a silence, because the lease has decided by then. It also keeps a firewall that
	// drops only the probes from causing one silence after another.
	maxUnansweredRounds = 100
	// idleProbeInterval applies until the first answer, and after maxUnansweredRounds.
	idleProbeInterval = 100 * time.Millisecond
	// A queue that has held everything back for some time may soon do so for queueGrowth times as long, as
	// TCP's bursts double. The prober expects that for one to two periods of queueMemoryRounds.
	queueGrowth       = 4
	queueMemoryRounds = 1500
	maxQueueAllowance = 1500 * time.Millisecond
)

// kernelProbes is the network as KernelProber sees it.
type kernelProbes interface {
	// send starts one probe on every path, and reports whether all have left or found their path down.
	send() bool
	// collect reports whether any probe has been answered since the last call, and whether one of those
	// is from an earlier round.
	collect() (isAnswered, isLate bool)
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
	meter, wasSilent := silenceMeter{unanswered: maxUnansweredRounds}, false
	defer p.OnAnswering(false)
	for {
		isSent, wasAnswering := probes.send(), meter.isAnswering()
		if wasAnswering {
			wait.Sleep(ctx, ha.KernelProbeInterval)
		} else {
			wait.Sleep(ctx, idleProbeInterval)
		}
		if ctx.Err() != nil {
			return
		}
		silence := meter.endRound(isSent, probes)
		if meter.isAnswering() != wasAnswering {
			p.OnAnswering(!wasAnswering)
		}
		isSilent := silence >= ha.KernelSilenceReport
		if isSilent {
			p.OnSilence(silence)
		} else if wasSilent {
			p.OnSilence(0)
		}
		wasSilent = isSilent
	}
}

// silenceMeter turns the results of probes into a silence.
type silenceMeter struct {
	rounds     int
	unanswered int           // rounds since the last answer
	longest    time.Duration // the longest silence in those rounds
	// queued holds, for this period and the previous one, the longest silence that has ended with a late answer.
	// Such a silence was a queue on the link, filled with traffic to others.
	queued [2]time.Duration
}

func (m *silenceMeter) isAnswering() bool { return m.unanswered < maxUnansweredRounds }

func (m *silenceMeter) endRound(isSent bool, probes kernelProbes) (silence time.Duration) {
	if m.rounds++; m.rounds%queueMemoryRounds == 0 {
		m.queued = [2]time.Duration{0, m.queued[0]}
	}
	switch isAnswered, isLate := probes.collect(); {
	case isAnswered:
		if isLate && m.isAnswering() {
			m.queued[0] = max(m.queued[0], m.longest)
		}
		m.unanswered, m.longest = 0, 0
		return 0
	case isSent:
		m.unanswered++
	default: // a path that was not probed may work
		m.unanswered = maxUnansweredRounds
	}
	if !m.isAnswering() {
		return 0
	}
	// Replication that saturates the link delays or drops probes, but is heard itself.
	silence = min(time.Duration(m.unanswered)*ha.KernelProbeInterval, probes.sinceLastSegment())
	m.longest = max(m.longest, silence)
	if silence < ha.FastFailoverSilence+min(queueGrowth*max(m.queued[0], m.queued[1]), maxQueueAllowance) {
		return min(silence, ha.FastFailoverSilence-ha.KernelProbeInterval) // still reported, so that an owner turns to the witness
	}
	return silence
}

// tcpProbes implements kernelProbes with non-blocking sockets, whose answers wait in the kernel.
type tcpProbes struct {
	addrs   func() []netip.AddrPort
	targets []netip.Addr // of the last round
	round   int
	pending []pendingProbe
}

type pendingProbe struct {
	fd, round int
	sent      time.Time
}

func (t *tcpProbes) send() bool {
	addrs := t.addrs()
	t.round, t.targets = t.round+1, t.targets[:0]
	isSent := len(addrs) > 0
	for _, addr := range addrs {
		t.targets = append(t.targets, addr.Addr().WithZone(""))
		fd, err := startConnect(addr)
		if err == nil {
			t.pending = append(t.pending, pendingProbe{fd, t.round, time.Now()})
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

func (t *tcpProbes) collect() (isAnswered, isLate bool) {
	t.pending = slices.DeleteFunc(t.pending, func(probe pendingProbe) bool {
		_, notConnected := unix.Getpeername(probe.fd)
		code, _ := unix.GetsockoptInt(probe.fd, unix.SOL_SOCKET, unix.SO_ERROR)
		hasAnswer := notConnected == nil || unix.Errno(code) == unix.ECONNREFUSED || unix.Errno(code) == unix.ECONNRESET
		isAnswered, isLate = isAnswered || hasAnswer, isLate || hasAnswer && probe.round < t.round
		if !hasAnswer && code == 0 && time.Since(probe.sent) < probeLifetime {
			return false
		}
		_ = unix.Close(probe.fd)
		return true
	})
	return isAnswered, isLate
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

// probeAddrs returns a node's address on each path. A host name counts once a lease connection has resolved it.
func (m *Members) probeAddrs(node string) (addrs []netip.AddrPort) {
	for _, path := range m.peerPaths(node) {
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

// setAnswersProbes stores the result of AnswersProbes.
func (m *Members) setAnswersProbes(node string, answers bool) {
	m.observed.answering.Store(node, answers)
}

// AnswersProbes reports whether a node is being probed, and its kernel has answered lately.
func (m *Members) AnswersProbes(node string) bool {
	answers, _ := m.observed.answering.Load(node)
	return answers == true
}
