package vm

import (
	"net"
	"syscall"
	"testing"
	"testing/synctest"
	"time"

	"vmctl/store/bubbletest"
)

// slowPort is a framePort whose writes wait for the test.
type slowPort struct {
	framePort
	mayWrite   chan struct{}
	isBypassed bool
}

func (p *slowPort) SyscallConn() (syscall.RawConn, error) { return nil, nil }
func (p *slowPort) Close() error                          { return nil }
func (p *slowPort) setBypass(isOpen bool)                 { p.isBypassed = isOpen }

func (p *slowPort) write(net.Buffers) error {
	<-p.mayWrite
	return nil
}

func TestBypassFollowsTheReleasedFrames(t *testing.T) {
	bubbletest.Test(t, func(t *testing.T) {
		port := &slowPort{mayWrite: make(chan struct{})}
		c, err := newNICBuffer(port, new(delayWindow), make(chan time.Time, 1))
		must(t, err)
		go func() { _ = c.send() }()

		enqueue := func() {
			c.mu.Lock()
			defer c.mu.Unlock()
			c.enqueue(numberedFrame(0, 60), time.Now())
		}
		expect := func(when string, want bool) {
			t.Helper()
			synctest.Wait()
			if port.isBypassed != want {
				t.Errorf("%s: the bypass is open: %t", when, port.isBypassed)
			}
		}

		enqueue()
		c.setPassThrough(true)
		expect("a held frame has yet to leave", false)
		port.mayWrite <- struct{}{}
		expect("it has left", true)
		c.setPassThrough(false)
		expect("buffering has resumed", false)

		enqueue()
		c.setPassThrough(true)
		c.setPassThrough(false)
		port.mayWrite <- struct{}{}
		expect("buffering has resumed during a write", false)

		enqueue()
		c.setPassThrough(true)
		for range maxWritesBeforeBypass {
			expect("the guest keeps sending", false)
			enqueue()
			port.mayWrite <- struct{}{}
		}
		expect("the guest never stops sending", true)

		c.close()
		close(port.mayWrite)
		expect("the buffer is closed", false)
	})
}

// TestFrameDuringAnAssignmentStillAsksForACheckpoint has a running guest send just after its NIC's frames were assigned.
func TestFrameDuringAnAssignmentStillAsksForACheckpoint(t *testing.T) {
	h := newFakeRedirector(t)
	h.send(numberedFrame(0, 60))
	h.buffer.nics[0].drain()

	h.buffer.clearPending()
	if len(h.buffer.FirstFrameBuffered()) == 0 {
		t.Error("the frame would wait for the interval")
	}
}
