package cluster

import (
	"context"
	"math"
	"net"
	"net/netip"
	"slices"
	"strings"
	"testing"
	"time"

	"golang.org/x/sys/unix"

	"vmctl/node/transport"
	"vmctl/store/bubbletest"
)

// scriptedProbes plays one character per round:
//
//	a  a probe is answered
//	l  a probe of an earlier round is answered
//	.  nothing arrives
//	s  nothing arrives, and this process then stalls for a second
//	t  no probe is answered, but other segments arrive
//	e  a probe cannot be sent
type scriptedProbes struct {
	script string
	round  int
	end    func()
}

func (s *scriptedProbes) is(c byte) bool        { return s.round <= len(s.script) && s.script[s.round-1] == c }
func (s *scriptedProbes) collect() (bool, bool) { return s.is('a') || s.is('l'), s.is('l') }

func (s *scriptedProbes) send() bool {
	if s.round++; s.round > len(s.script) {
		s.end()
	} else if s.is('s') {
		time.Sleep(time.Second)
	}
	return !s.is('e')
}

func (s *scriptedProbes) sinceLastSegment() time.Duration {
	if s.is('t') {
		return 0
	}
	return math.MaxInt64
}

func TestKernelSilence(t *testing.T) {
	var untilGivenUp []int
	for ms := 40; ms < 2000; ms += 20 {
		untilGivenUp = append(untilGivenUp, ms)
	}
	for name, tc := range map[string]struct {
		script string
		wantMS []int
	}{
		"a power cut":                {"aa.....", []int{40, 60, 80, 100}},
		"single losses":              {"a.a.a.a", nil},
		"a short outage":             {"a...a", []int{40, 60, 0}},
		"this process is starved":    {"asass", []int{40}},
		"the link is saturated":      {"atttttttt", nil},
		"a queue has delayed probes": {"a.l.........", []int{40, 60, 80, 80, 80, 80, 80, 180}},
		"that was a minute ago":      {"a.l" + strings.Repeat("a", 3000) + ".....", []int{40, 60, 80, 100}},
		"only behind replication":    {"atttl......", []int{40, 60, 80, 100, 120}},
		"probes were lost":           {"a.a.....", []int{40, 60, 80, 100}},
		"this host is out of files":  {"a..e......", []int{40, 0}},
		"it has never answered":      {"........", nil},
		"it stays away":              {"a" + strings.Repeat(".", 300), append(untilGivenUp, 0)},
	} {
		bubbletest.Test(t, func(t *testing.T) {
			ctx, cancel := context.WithCancel(t.Context())
			var got []int
			prober := KernelProber{OnSilence: func(d time.Duration) { got = append(got, int(d.Milliseconds())) }, OnAnswering: func(bool) {}}
			prober.run(ctx, &scriptedProbes{script: tc.script, end: cancel})
			if !slices.Equal(got, tc.wantMS) {
				t.Errorf("%s: the reports are %v ms, want %v", name, got, tc.wantMS)
			}
		})
	}
}

// TestKernelAnswersWithoutAgent probes a listener that never accepts, far beyond its backlog, and then its closed port.
func TestKernelAnswersWithoutAgent(t *testing.T) {
	listener, err := transport.TCP{}.Listen("127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	defer listener.Close()
	raw, err := listener.(*net.TCPListener).SyscallConn()
	if err != nil || raw.Control(func(fd uintptr) { err = unix.Listen(int(fd), 8) }) != nil || err != nil {
		t.Fatal("cannot shorten the backlog:", err)
	}
	probes := &tcpProbes{addrs: func() []netip.AddrPort { return []netip.AddrPort{netip.MustParseAddrPort(listener.Addr().String())} }}
	defer probes.close()
	for round := range 100 {
		if round == 90 {
			listener.Close()
		}
		if !probes.send() {
			t.Fatalf("probe %d was not sent", round)
		}
		for poll := []unix.PollFd{{Fd: int32(probes.pending[0].fd), Events: unix.POLLOUT}}; ; {
			if _, err := unix.Poll(poll, 5000); err != unix.EINTR {
				break
			}
		}
		if isAnswered, _ := probes.collect(); !isAnswered || len(probes.pending) > 0 {
			t.Fatalf("probe %d has no answer", round)
		}
	}
}

func TestSegmentsOfOtherConnectionsCount(t *testing.T) {
	listener, err := net.Listen("tcp", "127.51.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	defer listener.Close()
	probes := &tcpProbes{targets: []netip.Addr{netip.MustParseAddr("127.51.0.1")}}
	if since := probes.sinceLastSegment(); since != math.MaxInt64 {
		t.Errorf("without a connection, the last segment arrived %v ago", since)
	}
	began := time.Now()
	conn, err := net.Dial("tcp", listener.Addr().String())
	if err != nil {
		t.Fatal(err)
	}
	defer conn.Close()
	if since := probes.sinceLastSegment(); since > time.Since(began)+20*time.Millisecond { // the kernel counts in jiffies
		t.Errorf("with a new connection, the last segment arrived %v ago", since)
	}
}
