package network

import (
	"context"
	"errors"
	"net"
	"os"
	"strings"
	"testing"
	"time"

	"github.com/vishvananda/netlink"
	"golang.org/x/sys/unix"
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
		now, d := time.Unix(0, 0), newBreakDetector([]connInfo{testConn4})
		d.outputBuffered = true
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
	began, d := time.Unix(0, 0), newBreakDetector(all)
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
				card, err := netlink.LinkByName("eth0")
				if err != nil {
					return err
				}
				guest := net.ParseIP(strings.Split(addresses["guest"][network], "/")[0])
				return errors.Join(os.WriteFile("/proc/sys/net/ipv4/tcp_sack", []byte("0"), 0),
					netlink.RouteAdd(&netlink.Route{LinkIndex: card.Attrs().Index, Dst: netlink.NewIPNet(guest), RtoMin: 60000, RtoMinLock: true}))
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
		card, cardErr := netlink.LinkByName("eth0")
		if err == nil && cardErr == nil {
			k = connInfo{flow: flow{guest: (&net.TCPAddr{IP: net.IP{10, 9, 0, 2}, Port: local.(*unix.SockaddrInet4).Port}).AddrPort(), client: server.AddrPort()},
				macPair: macPair{guestMAC: mac(card.Attrs().HardwareAddr), clientMAC: mac{2, 1}}, openedByGuest: true}
		}
		return errors.Join(err, cardErr)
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
