package failover

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"net"
	"os/exec"
	"regexp"
	"strings"
	"sync"
	"time"

	"github.com/prometheus/procfs"

	"vmctl/packaging/bench/testbed"
	"vmctl/packaging/lab"
)

const (
	// probeInterval is the time between probes, and therefore the resolution of a measurement.
	probeInterval = 20 * time.Millisecond

	echoPort = "7" // the test guest's UDP status port
)

// reply is the guest's response to a probe, with the time of its arrival.
type reply struct {
	at     time.Time
	status lab.GuestStatus
}

// client probes a testbed's guest continuously over UDP, wherever the guest runs.
type client struct {
	*testbed.Testbed

	mu    sync.Mutex
	last  reply
	after time.Time  // when nextReply began to wait
	next  chan reply // has capacity 1; nil unless nextReply waits
}

// startClient probes the guest until the testbed is closed.
func startClient(ctx context.Context, t *testbed.Testbed) (*client, error) {
	if err := pinARPEntry(ctx, t.SwitchNetNamespace()); err != nil {
		return nil, err
	}
	conn, err := t.Dial(ctx, "udp", net.JoinHostPort(lab.GuestAddr, echoPort), 0)
	if err != nil {
		return nil, fmt.Errorf("probe the guest: %w", err)
	}
	c := &client{Testbed: t}
	var tasks sync.WaitGroup
	tasks.Go(func() { c.receiveReplies(conn) })
	tasks.Go(func() {
		for range time.Tick(probeInterval) {
			if _, err := conn.Write([]byte("?")); errors.Is(err, net.ErrClosed) { // other errors mean that the guest is down
				return
			}
		}
	})
	t.OnClose(func() error {
		defer tasks.Wait()
		return conn.Close()
	})
	return c, nil
}

// pinARPEntry makes the guest's ARP entry permanent, so that the benchmark measures the guest's
// downtime and not the second that Linux waits between ARP requests.
func pinARPEntry(ctx context.Context, netns string) error {
	out, err := exec.CommandContext(ctx, "ip", "-n", netns, "neigh", "show", lab.GuestAddr, "dev", "sw0").Output()
	match := regexp.MustCompile(`lladdr (\S+)`).FindStringSubmatch(string(out))
	if err != nil || match == nil {
		return fmt.Errorf("look up the guest's MAC address: %v: %q", err, out)
	}
	return exec.CommandContext(ctx, "ip", "-n", netns, "neigh", "replace", lab.GuestAddr, "lladdr", match[1], "dev", "sw0", "nud", "permanent").Run()
}

func (c *client) receiveReplies(conn net.Conn) {
	packet := make([]byte, 4096)
	for {
		n, err := conn.Read(packet)
		if errors.Is(err, net.ErrClosed) {
			return
		}
		r := reply{at: time.Now()}
		if err != nil || json.Unmarshal(packet[:n], &r.status) != nil {
			continue
		}
		c.mu.Lock()
		if c.last = r; c.next != nil && r.at.After(c.after) {
			c.next <- r
			c.next = nil
		}
		c.mu.Unlock()
	}
}

// nextReply waits for the first reply that arrives after the call.
func (c *client) nextReply(ctx context.Context) (reply, error) {
	ctx, cancel := context.WithTimeout(ctx, testbed.Timeout)
	defer cancel()
	next := make(chan reply, 1)
	c.mu.Lock()
	c.after, c.next = time.Now(), next
	c.mu.Unlock()
	select {
	case r := <-next:
		return r, nil
	case <-ctx.Done():
		return reply{}, fmt.Errorf("wait for the guest's answer: %w", ctx.Err())
	}
}

// outage is what the guest reported around a power cut.
type outage struct {
	before, after lab.GuestStatus    // the last reply before the cut, and the first one after it
	last          lab.GuestStatus    // the guest's last datagram before the cut
	runPeriod     lab.GuestRunPeriod // the guest's run on the new host
}

// observe waits for delay, calls cut to power off the owner, and waits until the guest responds from
// the peer. The sample has the measurements that vmctl and Pacemaker have in common.
func (c *client) observe(ctx context.Context, delay time.Duration, cut func(context.Context) error) (s sample, seen outage, err error) {
	s.From, s.To = c.Owner.Name, c.Peer.Name
	err = c.Watch(ctx, func(detector *lab.SplitBrainDetector) error {
		time.Sleep(delay)
		c.mu.Lock()
		seen.before = c.last.status
		c.mu.Unlock()
		s.Time = time.Now()
		if err := cut(ctx); err != nil {
			return err
		}
		seen.last, _, _ = detector.LastGuestStatus()
		first, err := c.nextReply(ctx)
		if err != nil {
			return err
		}
		seen.after, s.Answer = first.status, s.secondsUntil(first.at)
		s.Ran, s.Waited = vcpuSeconds(c.Peer.ActiveQEMUPID(ctx, c.VM.UUID))
		if _, err := c.WaitForGuestResponse(ctx, testbed.Timeout); err != nil {
			return err
		}
		s.HTTP = s.secondsUntil(time.Now())
		seen.runPeriod, err = detector.WaitForGuestRunningOn(ctx, s.To, s.Time, testbed.Timeout)
		s.Record = s.secondsUntil(seen.runPeriod.FirstSeen)
		return err
	})
	return s, seen, err
}

// vcpuSeconds returns how long a QEMU's vCPU threads have run and how long they have waited in the
// run queue. A long wait indicates a busy machine. Threads that cannot be read count as 0.
func vcpuSeconds(pid int) (ran, waited float64) {
	var running, waiting uint64
	threads, _ := procfs.AllThreads(pid)
	for _, thread := range threads {
		if name, _ := thread.Comm(); strings.HasPrefix(name, "CPU ") {
			stat, _ := thread.Schedstat()
			running, waiting = running+stat.RunningNanoseconds, waiting+stat.WaitingNanoseconds
		}
	}
	return seconds(time.Duration(running)), seconds(time.Duration(waiting))
}
