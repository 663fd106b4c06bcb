package caller

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"net"
	"os/exec"
	"strings"
	"sync"
	"time"

	"vmctl/packaging/lab"
)

const (
	// probeInterval is the time between probes, and therefore the resolution of a measurement.
	probeInterval = 20 * time.Millisecond

	echoPort = "7" // the test guest's UDP status port
)

// ProbeReply is the guest's response to a probe, with the time of its arrival.
type ProbeReply struct {
	At    time.Time
	Proof lab.GuestStatus
}

// GuestProber probes one guest.
type GuestProber struct {
	conn  net.Conn
	tasks sync.WaitGroup
	stop  context.CancelFunc

	mu      sync.Mutex
	last    ProbeReply
	pending *waiter // the pending NextReply call, or nil
}

type waiter struct {
	after time.Time
	found chan ProbeReply // capacity 1
}

// StartGuestProber begins probing the guest's IP address over UDP from the given network namespace.
func StartGuestProber(ctx context.Context, netns, guestIP string) (*GuestProber, error) {
	c := &GuestProber{}
	err := lab.RunInNetNamespace(netns, func() (err error) {
		c.conn, err = net.Dial("udp", net.JoinHostPort(guestIP, echoPort))
		return err
	})
	if err != nil {
		return nil, fmt.Errorf("probe the guest at %s: %w", guestIP, err)
	}
	ctx, c.stop = context.WithCancel(ctx)
	c.tasks.Go(func() { c.sendProbes(ctx) })
	c.tasks.Go(c.receiveReplies)
	return c, nil
}

// Stop stops probing and waits for the GuestProber's goroutines to exit.
func (c *GuestProber) Stop() {
	c.stop()
	_ = c.conn.Close()
	c.tasks.Wait()
}

func (c *GuestProber) sendProbes(ctx context.Context) {
	ticker := time.NewTicker(probeInterval)
	defer ticker.Stop()
	for {
		select {
		case <-ctx.Done():
			return
		case <-ticker.C:
			_, _ = c.conn.Write([]byte("?")) // the guest may be down
		}
	}
}

func (c *GuestProber) receiveReplies() {
	packet := make([]byte, 4096)
	for {
		n, err := c.conn.Read(packet)
		if errors.Is(err, net.ErrClosed) {
			return
		}
		answer := ProbeReply{At: time.Now()}
		if err == nil && json.Unmarshal(packet[:n], &answer.Proof) == nil {
			c.record(answer)
		}
	}
}

func (c *GuestProber) record(answer ProbeReply) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.last = answer
	if c.pending != nil && answer.At.After(c.pending.after) {
		c.pending.found <- answer
		c.pending = nil
	}
}

// LastReply returns the most recent reply.
func (c *GuestProber) LastReply() ProbeReply {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.last
}

// NextReply waits up to timeout for the first reply that arrives after the call.
func (c *GuestProber) NextReply(ctx context.Context, timeout time.Duration) (ProbeReply, error) {
	ctx, cancel := context.WithTimeout(ctx, timeout)
	defer cancel()
	w := &waiter{after: time.Now(), found: make(chan ProbeReply, 1)}
	c.mu.Lock()
	c.pending = w
	c.mu.Unlock()
	select {
	case answer := <-w.found:
		return answer, nil
	case <-ctx.Done():
		return ProbeReply{}, fmt.Errorf("wait %s for the guest's answer: %w", timeout, ctx.Err())
	}
}

// PinARPEntry makes the guest's current ARP entry in a namespace permanent. It fails if the namespace
// has no such entry.
func PinARPEntry(ctx context.Context, netns, device, guestIP string) error {
	out, err := exec.CommandContext(ctx, "ip", "-n", netns, "neigh", "show", guestIP, "dev", device).Output()
	if err != nil {
		return fmt.Errorf("look up the guest's MAC address: %w", err)
	}
	fields := strings.Fields(string(out))
	for i, field := range fields {
		if field == "lladdr" && i+1 < len(fields) {
			return exec.CommandContext(ctx, "ip", "-n", netns, "neigh", "replace", guestIP, "lladdr", fields[i+1], "dev", device, "nud", "permanent").Run()
		}
	}
	return fmt.Errorf("no MAC address is known for %s in namespace %s: %q", guestIP, netns, out)
}
