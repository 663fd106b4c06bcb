package network

import (
	"context"
	"encoding/binary"
	"errors"
	"net"
	"os"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/vishvananda/netlink"
	"golang.org/x/sys/unix"

	"vmctl/store/bubbletest"
)

func countPrompts(frames []frame) (unreachable int) {
	for _, f := range frames {
		if _, isTCP := parseSegment(f.data, 0, !f.toGuest); !isTCP {
			unreachable++
		}
	}
	return unreachable
}

// A client is prompted as soon as both ends have shown that the guest is missing data, and never
// without that proof.
func TestPromptNeedsProofButNoTimer(t *testing.T) {
	const g, c = 1 << 30, 5000
	synACK := testSegment(true, flagSYN|flagACK, g-1, c, 0)
	for name, test := range map[string]struct {
		course []segment
		want   int
	}{
		"the client answers the probe":         {[]segment{guestSegment(g, c, 0), clientSegment(c+20, g, 0)}, backoffSteps},
		"the client answers a replayed reply":  {[]segment{guestSegment(g-9, c, 9), clientSegment(c+20, g, 0), guestSegment(g, c, 0)}, backoffSteps},
		"the client answers a replayed accept": {[]segment{synACK, clientSegment(c+20, g, 0), guestSegment(g, c, 0)}, backoffSteps},
		"the client is idle":                   {[]segment{clientSegment(c, g, 0), guestSegment(g, c, 0), clientSegment(c, g, 0)}, 0},
		"the client is still connecting":       {[]segment{guestSegment(g, c, 0)}, 0},
	} {
		now, d := time.Unix(0, 0), newBreakDetector([]connInfo{testConn4}, true)
		sent := d.tick(now)
		for _, s := range test.course {
			sent = append(sent, d.observe(now, s)...)
		}
		if got := countPrompts(sent); got != test.want || d.resets > 0 {
			t.Errorf("%s: %d ICMP messages and %d resets, want %d and 0", name, got, d.resets, test.want)
		}
	}
}

func TestFirstProbesGoInBatches(t *testing.T) {
	var all []connInfo
	for port := range maxTrackedConns {
		all = append(all, withClientPort(testConn4, port))
	}
	began, d := time.Unix(0, 0), newBreakDetector(all, false)
	probes := 0
	for now := began; now.Sub(began) < nudgeInterval; now = now.Add(d.tickInterval()) {
		sent := len(d.tick(now))
		if probes += sent; sent > tapQueueLen/4 {
			t.Fatalf("%d probes were sent at once", sent)
		}
	}
	if probes != len(all) {
		t.Errorf("%d probes were sent for %d connections", probes, len(all))
	}
}

func resumedWithBufferedOutput(t *testing.T, list []byte) *ResumedGuestConfig {
	return &ResumedGuestConfig{Connections: list, OutputBuffered: true, WaitRunning: func(context.Context) error { return nil },
		OnReset: func(n int) { t.Errorf("%d connections were reset", n) }}
}

// Duplicate ACKs make a client without SACK retransmit, although its timer would take a minute.
func TestClientWithoutSACKRetransmitsBeforeItsTimer(t *testing.T) {
	for network, name := range []string{"IPv4", "IPv6"} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			w := newTestNet(t)
			w.client.within(func() error {
				nic, err := netlink.LinkByName("eth0")
				if err != nil {
					return err
				}
				guest := net.ParseIP(strings.Split(addresses["guest"][network], "/")[0])
				return errors.Join(os.WriteFile("/proc/sys/net/ipv4/tcp_sack", []byte("0"), 0),
					netlink.RouteAdd(&netlink.Route{LinkIndex: nic.Attrs().Index, Dst: netlink.NewIPNet(guest), RtoMin: 60000, RtoMinLock: true}))
			})
			before := w.run(t, nil)
			c := w.connect(t, network)
			c.transfer(c.client, c.guest, "request")
			c.transfer(c.guest, c.client, "answer")
			list := before.waitForConns(t, 1)
			w.setAttached(false)
			const segments = 2 * duplicateACKThreshold
			for range segments {
				_, err := c.client.Write([]byte("x"))
				c.must(err)
			}
			w.setAttached(true)
			w.run(t, resumedWithBufferedOutput(t, list))
			guest, err := net.FileConn(c.guest)
			c.must(err)
			defer guest.Close()
			c.must(guest.SetReadDeadline(time.Now().Add(5 * time.Second)))
			c.expectRead(guest, strings.Repeat("x", segments))
		})
	}
}

// The guest's checkpoint may predate the SYN-ACK that put its connection on the list.
func TestProbeSparesAGuestThatIsConnecting(t *testing.T) {
	w := newTestNet(t)
	w.connect(t, 0) // the neighbours know each other
	var listener *net.TCPListener
	w.client.within(func() (err error) {
		listener, err = net.ListenTCP("tcp", &net.TCPAddr{IP: net.IPv4(10, 9, 0, 3)})
		return err
	})
	defer listener.Close()
	w.setAttached(false)
	var fd int
	var k connInfo
	w.guest.within(func() (err error) {
		if fd, err = unix.Socket(unix.AF_INET, unix.SOCK_STREAM|unix.SOCK_CLOEXEC|unix.SOCK_NONBLOCK, 0); err != nil {
			return err
		}
		server := listener.Addr().(*net.TCPAddr)
		if err := unix.Connect(fd, &unix.SockaddrInet4{Addr: [4]byte{10, 9, 0, 3}, Port: server.Port}); !errors.Is(err, unix.EINPROGRESS) {
			return err
		}
		local, err := unix.Getsockname(fd)
		nic, nicErr := netlink.LinkByName("eth0")
		if err == nil && nicErr == nil {
			guest := (&net.TCPAddr{IP: net.IP{10, 9, 0, 2}, Port: local.(*unix.SockaddrInet4).Port}).AddrPort()
			k = connInfo{flow: flow{guest: guest, client: server.AddrPort()},
				macPair: macPair{guestMAC: mac(nic.Attrs().HardwareAddr), clientMAC: mac{2, 1}}, openedByGuest: true}
		}
		return errors.Join(err, nicErr)
	})
	defer unix.Close(fd)
	former := NewConnTracker(ConnTrackerConfig{Taps: make([]string, 2)})
	former.observeOpen(1, k)
	w.setAttached(true)
	w.run(t, resumedWithBufferedOutput(t, former.EncodedConnections()))
	_ = listener.SetDeadline(time.Now().Add(5 * time.Second))
	accepted, err := listener.Accept()
	if err != nil {
		t.Fatalf("the guest's connection was not established: %v", err)
	}
	accepted.Close()
}

func TestFramesForClientsWaitForConfirmation(t *testing.T) {
	bubbletest.Test(t, func(t *testing.T) {
		verdicts, injected := make(chan error), make(chan byte, 10)
		send, stop := startInjector(t.Context(), func(context.Context) error { return <-verdicts }, func(f frame) { injected <- f.data[0] })
		defer stop()
		expect := func(want string) {
			t.Helper()
			synctest.Wait()
			got := ""
			for len(injected) > 0 {
				got += string(<-injected)
			}
			if got != want {
				t.Errorf("injected %q, want %q", got, want)
			}
		}
		send([]frame{{data: []byte("a")}, {data: []byte("g"), toGuest: true}})
		expect("g")
		send([]frame{{data: []byte("b")}}) // the confirmation in progress is older than this frame
		verdicts <- nil
		expect("a")
		verdicts <- errors.New("the peer has taken the guest over")
		expect("")
		send([]frame{{data: []byte("c")}})
		verdicts <- nil
		expect("c")
	})
}

func TestReplacedHostProbesNoClient(t *testing.T) {
	t.Parallel()
	w := newTestNet(t)
	before := w.run(t, nil)
	w.connect(t, 0)
	asked := make(chan struct{}, 2)
	w.run(t, &ResumedGuestConfig{Connections: before.waitForConns(t, 1), WaitRunning: func(context.Context) error { return nil },
		ConfirmOwnership: func(context.Context) error {
			select {
			case asked <- struct{}{}:
			default:
			}
			return errors.New("the peer has taken the guest over")
		}})
	for range cap(asked) { // a client that got its probe would answer, and get no second one
		select {
		case <-asked:
		case <-time.After(10 * time.Second):
			t.Fatal("the probe for the client left without a confirmation")
		}
	}
}

// dataFrame returns a frame with a TCP segment from the guest.
func dataFrame(k connInfo, payload int) []byte {
	data, head, _, _ := buildPacket(k.flow, k.macPair, false, protoTCP, headerTCP+payload)
	binary.BigEndian.PutUint16(head, k.guest.Port())
	binary.BigEndian.PutUint16(head[2:], k.client.Port())
	head[12], head[13] = headerTCP/4<<4, flagACK
	return data
}

func TestReplaySelectorTakesOnlyTCPThatNeedsRetransmission(t *testing.T) {
	datagram, _, _, _ := buildPacket(testConn4.flow, testConn4.macPair, false, 17, 100)
	for name, test := range map[string]struct {
		frame []byte
		want  bool
	}{
		"IPv4 data":    {dataFrame(testConn4, 100), true},
		"IPv6 data":    {dataFrame(testConn6, 100), true},
		"SYN-ACK":      {buildSegment(testConn4.flow, testConn4.macPair, false, flagSYN|flagACK, 1, 2).data, true},
		"FIN":          {buildSegment(testConn4.flow, testConn4.macPair, false, flagFIN|flagACK, 1, 2).data, true},
		"pure ACK":     {dataFrame(testConn4, 0), false},
		"UDP":          {datagram, false},
		"ICMP":         {buildUnreachable(testConn6.flow, testConn6.macPair, 1).data, false},
		"announcement": {BuildAnnouncement(testConn4.guestMAC[:]), false},
		"nothing":      {nil, false},
	} {
		if got := new(ReplaySelector).Accept(test.frame); got != test.want {
			t.Errorf("%s: accepted: %t", name, got)
		}
	}
}

func TestReplaySelectorLeavesRoomForOtherConnections(t *testing.T) {
	var r ReplaySelector
	total := 0
	offer := func(port int) bool {
		f := dataFrame(withClientPort(testConn4, port), 1400)
		accepted := r.Accept(f)
		if accepted {
			total += len(f)
		}
		return accepted
	}
	for range 1000 {
		offer(1)
	}
	if total == 0 || total > maxReplayBytesPerConn || !offer(2) {
		t.Errorf("a download has taken %d bytes, or displaced a reply", total)
	}
	for port := range 1000 {
		offer(port)
	}
	if total > MaxReplayBytes || total < MaxReplayBytes/2 {
		t.Errorf("%d bytes were accepted", total)
	}
}
