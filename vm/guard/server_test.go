package guard

import (
	"context"
	"errors"
	"log/slog"
	"net"
	"os"
	"strings"
	"sync"
	"testing"
	"time"

	"golang.org/x/sys/unix"

	"vmctl/vm/boottime"
)

func rawConn(t testing.TB, path string) *net.UnixConn {
	t.Helper()
	conn, err := net.DialUnix("unixpacket", nil, &net.UnixAddr{Name: path, Net: "unixpacket"})
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { _ = conn.Close() })
	return conn
}

// Misbehaving clients affect neither other clients nor lease enforcement.
func TestBrokenClientsDoNoHarm(t *testing.T) {
	t.Parallel()
	b := startFixture(t)
	for _, packet := range []string{"", "x", "1 1 renew 7", "1 0 status", "1 1 status ", strings.Repeat("9", 3000)} {
		conn := rawConn(t, b.launch.Socket)
		_, _ = conn.Write([]byte(packet))
	}
	future := rawConn(t, b.launch.Socket)
	_, _ = future.Write([]byte("2 5 status"))
	var buf [100]byte
	if n, err := future.Read(buf[:]); err != nil || string(buf[:n]) != "1 5 error version" {
		t.Errorf("reply to a newer protocol version: %q, %v", buf[:n], err)
	}
	deaf := rawConn(t, b.launch.Socket) // never reads its replies
	_ = deaf.SetWriteDeadline(time.Now().Add(5 * time.Second))
	for range 5000 {
		if _, err := deaf.Write([]byte("1 1 status")); err != nil {
			break // the guard dropped the connection, as expected
		}
	}
	for range 2 * maxClients { // exceed the connection limit
		if conn, err := net.DialUnix("unixpacket", nil, &net.UnixAddr{Name: b.launch.Socket, Net: "unixpacket"}); err == nil {
			t.Cleanup(func() { _ = conn.Close() })
		}
	}
	b.expireIn(200 * time.Millisecond)
	b.waitStopped()
	b.assertFrozen()
	b.renew(NoLeaseDeadline)
	b.waitForTicks()
}

// overdueContext reports a past deadline but is not done yet, so the socket times out first.
type overdueContext struct{ context.Context }

func (overdueContext) Deadline() (time.Time, bool) { return time.Now().Add(-time.Second), true }

// A call whose deadline has passed when it is sent fails with a timeout, not ErrDetached, and the
// connection stays usable.
func TestLateCallKeepsConnection(t *testing.T) {
	t.Parallel()
	b := startFixture(t)
	ctx, cancel := context.WithTimeout(t.Context(), 20*time.Millisecond)
	defer cancel()
	if _, err := b.client.Status(overdueContext{ctx}); !errors.Is(err, context.DeadlineExceeded) || errors.Is(err, ErrDetached) {
		t.Errorf("call past its deadline: %v", err)
	}
	if _, err := b.client.Status(t.Context()); err != nil {
		t.Errorf("call after the late one: %v", err)
	}
}

func TestManyClientsAtOnce(t *testing.T) {
	t.Parallel()
	b := startFixture(t)
	var all sync.WaitGroup
	for range 8 {
		c := b.attach()
		for range 3 {
			all.Go(func() {
				for range 50 {
					deadline := deadlineIn(time.Minute)
					if err := c.RenewLease(t.Context(), 7, deadline); err != nil {
						t.Error(err)
						return
					}
					if s, err := c.Status(t.Context()); err != nil || s.Deadline < deadline {
						t.Errorf("deadline %d after it was set to %d: %v", s.Deadline, deadline, err)
						return
					}
				}
			})
		}
	}
	all.Wait()
}

// newTestLoop returns an event loop without a child process, and a function that sends the loop one
// packet and returns the reply.
func newTestLoop(t *testing.T, l *LaunchConfig) (*eventLoop, func(packet string) string) {
	t.Helper()
	pair, err := unix.Socketpair(unix.AF_UNIX, unix.SOCK_SEQPACKET|unix.SOCK_NONBLOCK, 0)
	if err != nil {
		t.Fatal(err)
	}
	bg, err := newBackground(slog.New(slog.DiscardHandler))
	if err != nil {
		t.Fatal(err)
	}
	p, err := openServer(t.TempDir() + "/s")
	if err != nil {
		t.Fatal(err)
	}
	g, err := newEventLoop(l, p, bg)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { g.close(); p.close(); _ = unix.Close(bg.eventFD); _ = unix.Close(pair[1]) })
	p.slots[0] = clientConn{fd: pair[0], serial: 1}
	buf := make([]byte, maxMessage)
	return g, func(packet string) string {
		if _, err := unix.Write(pair[1], []byte(packet)); err != nil {
			t.Fatal(err)
		}
		g.receive(&p.slots[0], unix.EPOLLIN)
		n, err := unix.Read(pair[1], buf)
		if err != nil {
			t.Fatal(err)
		}
		return string(buf[:n])
	}
}

// A guard runs without garbage collection, so any allocation per message would be a leak.
func TestSteadyStateAllocatesNothing(t *testing.T) {
	l := LaunchConfig{Epoch: 7, DeadlineNS: deadlineIn(time.Hour), Guest: GuestIdentity{UUID: "u"}, QMPSocket: "/q"}
	g, send := newTestLoop(t, &l)
	g.child = &child{pid: os.Getpid(), pidfd: -1, taskDirFD: -1}
	work := []request{
		{tag: 1, verb: verbRenew, args: [2]uint64{7, uint64(deadlineIn(2 * time.Hour))}},
		{tag: 2, verb: verbPauseBegin, args: [2]uint64{1, 1e9}},
		{tag: 3, verb: verbPauseEnd, args: [2]uint64{1}},
		{tag: 4, verb: verbStatus},
	}
	for _, r := range work {
		if got := send(string(appendRequest(nil, r))); !strings.Contains(got, " ok") {
			t.Fatal(got)
		}
	}
	p := &g.server.slots[0]
	allocs := testing.AllocsPerRun(200, func() {
		work[1].args[0]++
		work[2].args[0]++
		for i := range work {
			r, err := decodeRequest(appendRequest(g.in[:0], work[i]))
			if err != nil {
				t.Error(err)
			}
			g.enforceLease(boottime.NowNS())
			out, err := g.handleRequest(appendOK(g.out[:0], r.tag), p, &r)
			if err != nil || len(out) == 0 {
				t.Error(err)
			}
			g.handleTimeouts(boottime.NowNS())
		}
	})
	if allocs != 0 {
		t.Errorf("%v allocations for a renewal, a pause and a status", allocs)
	}
}
