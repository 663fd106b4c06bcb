//go:build long

package e2e

import (
	"bufio"
	"errors"
	"io"
	"net"
	"net/http"
	"os/exec"
	"sync"
	"sync/atomic"
	"syscall"
	"testing"
	"time"

	"golang.org/x/sys/unix"

	"vmctl/packaging/lab"
)

// client sends HTTP requests to the guest over one persistent connection.
type client struct {
	conn   net.Conn
	reader *bufio.Reader
}

func (b *testbed) dialGuest() *client {
	b.t.Helper()
	c := &client{}
	b.must(lab.RunInNetNamespace(b.SwitchNetNamespace(), func() (err error) {
		c.conn, err = net.DialTimeout("tcp", lab.GuestAddr+":80", 5*time.Second)
		return err
	}))
	b.t.Cleanup(func() { c.conn.Close() })
	c.reader = bufio.NewReader(c.conn)
	b.must(c.roundTrip())
	return c
}

func (c *client) roundTrip() error {
	if _, err := io.WriteString(c.conn, "GET / HTTP/1.1\r\nHost: guest\r\n\r\n"); err != nil {
		return err
	}
	response, err := http.ReadResponse(c.reader, nil)
	if err != nil {
		return err
	}
	defer response.Body.Close()
	_, err = io.Copy(io.Discard, response.Body)
	return err
}

// TestConnectionsAfterAPowerCut cuts the owner's power while clients send requests continuously.
// Unless the last checkpoint was taken just before the cut, the clients have seen output that the
// resumed guest has forgotten. Their connections must then be reset rather than hang. Idle
// connections must survive.
func TestConnectionsAfterAPowerCut(t *testing.T) {
	b := sharedTestbed(t, resumeLab)
	var idle, busy []*client
	for range 4 {
		idle, busy = append(idle, b.dialGuest()), append(busy, b.dialGuest())
	}
	time.Sleep(2 * time.Second)
	b.waitSynced(b.A) // the checkpoint now includes the connections
	var clients sync.WaitGroup
	answered, resetAt := make([]time.Time, len(busy)), make([]time.Time, len(busy))
	for i, c := range busy {
		clients.Go(func() {
			var err error
			for ; err == nil; err = c.roundTrip() {
				answered[i] = time.Now()
			}
			if errors.Is(err, syscall.ECONNRESET) || errors.Is(err, syscall.EPIPE) {
				resetAt[i] = time.Now()
			}
		})
	}
	time.Sleep(time.Second)
	cut := b.powerCut(b.A)
	runPeriod := b.expectResumed(b.B, cut)
	const timeout = 2 * time.Second
	time.Sleep(time.Until(runPeriod.FirstSeen.Add(timeout)))
	last := time.Now()
	for _, c := range busy {
		_ = c.conn.SetDeadline(last)
	}
	clients.Wait()
	resets := 0
	for i := range busy {
		switch {
		case !resetAt[i].IsZero():
			resets++
			t.Logf("reset %.2f s after the power cut; the guest was seen again after %.2f s",
				resetAt[i].Sub(cut).Seconds(), runPeriod.FirstSeen.Sub(cut).Seconds())
		case last.Sub(answered[i]) > timeout/2:
			t.Errorf("a client has had no response or reset for %v", last.Sub(answered[i]))
		}
	}
	if resets > 0 {
		b.waitForEvent(b.B, "connections-ended")
	}
	for _, c := range idle {
		_ = c.conn.SetDeadline(time.Now().Add(5 * time.Second))
		if err := c.roundTrip(); err != nil {
			t.Errorf("an idle connection was lost: %v", err)
		}
	}
}

// TestConnectionsAfterSwitchover checks that a busy TCP connection survives a switchover, which
// loses no guest state.
func TestConnectionsAfterSwitchover(t *testing.T) {
	b := sharedTestbed(t, resumeLab)
	busy := b.dialGuest()
	b.waitSynced(b.A)
	clientErr := make(chan error, 1)
	go func() {
		for {
			if err := busy.roundTrip(); err != nil {
				clientErr <- err
				return
			}
		}
	}()
	moved := time.Now()
	_, err := b.A.RunVmctl(t.Context(), "node", "maintenance", "on")
	b.must(err)
	b.expectResumed(b.B, moved)
	select {
	case err := <-clientErr:
		t.Errorf("the switchover broke the connection: %v", err)
	case <-time.After(3 * time.Second):
	}
	b.must(busy.conn.SetDeadline(time.Now()))
	<-clientErr
	_, err = b.A.RunVmctl(t.Context(), "node", "maintenance", "off")
	b.must(err)
}

// ftTestbed returns a lab of its own whose guest is fault tolerant and has a standby.
func ftTestbed(t *testing.T, flags ...string) *testbed {
	b := newTestbed(t, append([]string{"--protection", "ft"}, flags...)...)
	b.waitForFaultTolerance()
	return b
}

func (b *testbed) waitForFaultTolerance() {
	b.t.Helper()
	b.waitSynced(b.A)
	b.waitForBuffering()
	b.waitForStandby(b.A, b.B)
}

// tapWatcher reads the frames that leave the guest's tap on one host.
type tapWatcher struct{ fd int }

func (b *testbed) watchTap(h *lab.Host) tapWatcher {
	b.t.Helper()
	taps, err := h.TapDevices(b.t.Context())
	if b.must(err); len(taps) != 1 {
		b.t.Fatalf("host %s has the taps %v", h.Name, taps)
	}
	var w tapWatcher
	b.must(lab.RunInNetNamespace(h.NetNamespace(), func() error {
		tap, err := net.InterfaceByName(taps[0])
		if err != nil {
			return err
		}
		if w.fd, err = unix.Socket(unix.AF_PACKET, unix.SOCK_RAW|unix.SOCK_CLOEXEC, 0); err != nil {
			return err
		}
		b.t.Cleanup(func() { _ = unix.Close(w.fd) })
		return errors.Join(unix.SetsockoptInt(w.fd, unix.SOL_PACKET, unix.PACKET_IGNORE_OUTGOING, 1),
			unix.Bind(w.fd, &unix.SockaddrLinklayer{Protocol: unix.ETH_P_ALL << 8, Ifindex: tap.Index}))
	}))
	return w
}

// next returns the kind of the next frame: "announcement", "TCP", "other", or "none" after the timeout.
func (w tapWatcher) next(timeout time.Duration) string {
	const atEtherType, atProtocol = 12, 23
	frame := make([]byte, 64)
	for deadline := time.Now().Add(timeout); time.Now().Before(deadline); time.Sleep(time.Millisecond) {
		if n, _, err := unix.Recvfrom(w.fd, frame, unix.MSG_DONTWAIT); err != nil || n <= atProtocol {
			continue
		}
		switch etherType := int(frame[atEtherType])<<8 | int(frame[atEtherType+1]); {
		case etherType == unix.ETH_P_RARP:
			return "announcement"
		case etherType == unix.ETH_P_IP && frame[atProtocol] == unix.IPPROTO_TCP:
			return "TCP"
		}
		return "other"
	}
	return "none"
}

// keepBusy has several clients send requests, so that nearly every checkpoint holds a reply. The
// returned function checks that each client gets a further reply, and stops it.
func (b *testbed) keepBusy() (expectContinued func()) {
	var stop atomic.Bool
	var running, warm sync.WaitGroup
	clients, errs := make([]*client, 16), make([]error, 16)
	for i := range clients {
		clients[i] = b.dialGuest()
	}
	for i, c := range clients {
		warm.Add(1)
		running.Go(func() {
			errs[i] = c.roundTrip()
			warm.Done()
			for last := false; !last && errs[i] == nil; errs[i] = c.roundTrip() {
				last = stop.Load()
			}
		})
	}
	warm.Wait()
	return func() {
		b.t.Helper()
		stop.Store(true)
		for _, c := range clients {
			_ = c.conn.SetDeadline(time.Now().Add(time.Minute))
		}
		running.Wait()
		if err := errors.Join(errs...); err != nil {
			b.t.Fatalf("a connection did not continue: %v", err)
		}
	}
}

// TestBufferedRepliesLeaveTheNewOwnerFirst checks that the new owner sends the replies of the last
// checkpoint before the guest runs, and thus without the guest's retransmission timer. They must
// come between the agent's announcement and QEMU's, which is the first frame of the running guest.
func TestBufferedRepliesLeaveTheNewOwnerFirst(t *testing.T) {
	const attempts = 4 // a checkpoint may happen to hold no reply
	b := ftTestbed(t)
	for _, how := range []string{"live migration", "power cut"} {
		for attempt, replayed := 1, false; !replayed; attempt++ {
			tap, expectContinued, began := b.watchTap(b.B), b.keepBusy(), time.Now()
			if how == "power cut" {
				b.powerCut(b.A)
			} else {
				b.cli(b.A, "migrate "+lab.GuestName)
			}
			b.expectResumed(b.B, began)
			expectContinued()
			first, second := tap.next(time.Second), tap.next(time.Second)
			if replayed = first == "announcement" && second == "TCP"; !replayed && attempt == attempts {
				t.Fatalf("%s: the new owner's first frames are: %s, %s", how, first, second)
			}
			if how == "power cut" {
				if replayed {
					return
				}
				b.must(b.A.PowerOn(t.Context()))
			}
			b.swap()
			b.waitForFaultTolerance()
		}
	}
}

// TestRequestDuringTheResumeIsNotLost has a client that would not retransmit for two minutes. It
// sends its request while the standby QEMU is stopped, and so before the device state is loaded.
func TestRequestDuringTheResumeIsNotLost(t *testing.T) {
	b := ftTestbed(t)
	route := exec.Command("ip", "-n", b.SwitchNetNamespace(), "route", "add", lab.GuestAddr, "dev", "sw0", "rto_min", "120s")
	if out, err := route.CombinedOutput(); err != nil {
		t.Fatalf("%v: %s", err, out)
	}
	c := b.dialGuest()
	b.must(c.roundTrip())
	tap, standby := b.watchTap(b.B), b.B.QEMUPID(t.Context(), b.vm.UUID)
	b.must(lab.SignalProcess(standby, syscall.SIGSTOP))
	cut := b.powerCut(b.A)
	if first := tap.next(30 * time.Second); first != "announcement" {
		t.Fatalf("the first frame on the standby's tap is: %s", first)
	}
	_, err := io.WriteString(c.conn, "GET / HTTP/1.1\r\nHost: guest\r\n\r\n")
	b.must(errors.Join(err, lab.SignalProcess(standby, syscall.SIGCONT)))
	b.expectResumed(b.B, cut)
	b.must(c.conn.SetDeadline(time.Now().Add(20 * time.Second)))
	response, err := http.ReadResponse(c.reader, nil)
	if err != nil {
		t.Fatalf("the request was lost: %v", err)
	}
	b.must(response.Body.Close())
}

// TestBufferedRepliesWaitWithDegradedHold checks that a guest that may send nothing while it is
// unprotected does not send the replies of its last checkpoint either.
func TestBufferedRepliesWaitWithDegradedHold(t *testing.T) {
	b := ftTestbed(t, "--degraded", "hold")
	tap, expectContinued := b.watchTap(b.B), b.keepBusy()
	b.powerCut(b.A)
	b.waitForEvent(b.B, "guest-resumed")
	for kind := tap.next(time.Second); kind != "none"; kind = tap.next(time.Second) {
		if kind != "announcement" { // QEMU sends one by itself when it has loaded the state
			t.Fatalf("the unprotected guest has sent a frame: %s", kind)
		}
	}
	b.must(b.A.PowerOn(t.Context()))
	b.swap()
	b.waitSynced(b.A)
	expectContinued()
}
