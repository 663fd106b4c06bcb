//go:build long

package e2e

import (
	"encoding/json"
	"flag"
	"fmt"
	"io"
	"net/http"
	"sync/atomic"
	"syscall"
	"testing"
	"time"

	"vmctl/packaging/lab"
	"vmctl/packaging/testguest/work"
	"vmctl/store/seedtest"
)

var bufferingFaultsRandom = seedtest.NewRand()

var bufferingFaultCount = flag.Int("held.faults", 3, "take a guest whose output is held over so many times while clients talk with it")

// TestHeldAmidFaults checks output buffering under faults, with clients on persistent TCP
// connections. At random times the owner loses its power, link or agent, or its agent is suspended
// while it forwards frames. No response may be rolled back and no connection may break.
//
// As a control, the test first shows that the same clients soon see such a failure without output
// buffering. TCP hides duplicated and reordered frames, so the test looks for those in the guest's
// numbered UDP status records.
func TestHeldAmidFaults(t *testing.T) {
	b := sharedTestbed(t, resumeLab)
	b.onReset("vm", "set", lab.GuestName, "--protection", "resume")
	clients := b.startTraffic()
	for n := 1; ; n++ {
		b.failOverWith(hostFaults[0])
		if err := clients.waitForError(10 * time.Second); err != nil {
			t.Logf("with checkpoints alone, after %d power cuts: %v", n, err)
			break
		}
		if n == 5 {
			t.Fatal("without output buffering the clients saw no rollback, so the test proves little")
		}
	}
	clients.stop()

	_, err := b.A.RunVmctl(t.Context(), "vm", "set", lab.GuestName, "--protection", "ft")
	b.must(err)
	b.waitForBuffering()
	recordsBefore := b.recorder.GuestDatagramCount()
	clients = b.startTraffic()
	for n := range *bufferingFaultCount {
		fault := hostFaults[n%len(hostFaults)]
		for range bufferingFaultsRandom.IntN(6) { // suspend the agent, often in mid-frame: one client downloads continuously
			time.Sleep(time.Duration(bufferingFaultsRandom.Int64N(int64(300 * time.Millisecond))))
			b.must(b.A.SignalAgent(syscall.SIGSTOP))
			time.Sleep(time.Duration(bufferingFaultsRandom.Int64N(int64(80 * time.Millisecond))))
			b.must(b.A.SignalAgent(syscall.SIGCONT))
		}
		last, runPeriod := b.failOverWith(fault)
		t.Logf("%d, %s: received up to counter %d, resumed at %d", n+1, fault.name, last, runPeriod.FirstStep)
		if runPeriod.FirstStep <= last {
			t.Errorf("the guest rolled back past output that it had sent")
		}
		if err := clients.waitForError(0); err != nil {
			t.Fatalf("after %s: %v", fault.name, err)
		}
	}
	if outOfOrder := b.recorder.OutOfOrderGuestDatagrams(recordsBefore); len(outOfOrder) > 0 {
		t.Errorf("records were duplicated or out of order: %q", outOfOrder)
	}
	t.Logf("%d responses over one connection, %d MB over another", clients.responses.Load(), clients.fetched.Load()>>20)
	clients.stop()
}

type hostFault struct {
	name           string
	inject, repair func(b *testbed) error
}

var hostFaults = []hostFault{
	{"power cut", func(b *testbed) error { return b.A.PowerCut(b.t.Context()) }, func(b *testbed) error { return b.A.PowerOn(b.t.Context()) }},
	{"cable pulled", func(b *testbed) error { return b.A.UnplugNetwork(b.t.Context()) }, func(b *testbed) error { return b.A.PlugNetwork(b.t.Context()) }},
	{"agent stopped", func(b *testbed) error { return b.A.SignalAgent(syscall.SIGSTOP) }, func(b *testbed) error { return b.A.SignalAgent(syscall.SIGCONT) }},
}

// failOverWith injects a fault, waits for the failover and repairs the fault. last is the last step
// counter that the guest reported from the old owner.
func (b *testbed) failOverWith(fault hostFault) (last uint64, runPeriod lab.GuestRunPeriod) {
	b.t.Helper()
	time.Sleep(time.Duration(bufferingFaultsRandom.Int64N(int64(time.Second))))
	injected := time.Now()
	b.must(fault.inject(b))
	runPeriod = b.expectResumed(b.B, injected)
	runPeriods := b.recorder.GuestRunPeriods()
	last = runPeriods[len(runPeriods)-2].LastStep
	b.must(fault.repair(b))
	b.swap()
	b.waitSynced(b.A)
	return last, runPeriod
}

// trafficClients send requests to the guest continuously until they see an error.
type trafficClients struct {
	conns              []*client
	responses, fetched atomic.Int64
	errs               chan error // one error per client
	finished           int
}

func (b *testbed) startTraffic() *trafficClients {
	b.t.Helper()
	t := &trafficClients{conns: []*client{b.dialGuest(), b.dialGuest()}, errs: make(chan error, 2)}
	go func() {
		for newest := uint64(0); ; {
			counter, err := t.conns[0].counter()
			if err == nil && counter < newest {
				err = fmt.Errorf("the guest has answered %d, and then %d", newest, counter)
			}
			if err != nil {
				t.errs <- err
				return
			}
			t.responses.Add(1)
			newest = counter
		}
	}()
	go func() {
		for {
			n, err := t.conns[1].fetch(200_000)
			if err != nil {
				t.errs <- fmt.Errorf("fetch %d bytes: %w", 200_000, err)
				return
			}
			t.fetched.Add(n)
			time.Sleep(time.Duration(bufferingFaultsRandom.Int64N(int64(200 * time.Millisecond)))) // leaves bandwidth for other traffic
		}
	}()
	return t
}

// waitForError returns the next error that a client sees, or nil after the timeout.
func (t *trafficClients) waitForError(timeout time.Duration) error {
	select {
	case err := <-t.errs:
		t.finished++
		return err
	case <-time.After(timeout):
		return nil
	}
}

func (t *trafficClients) stop() {
	for _, c := range t.conns {
		_ = c.conn.Close()
	}
	for ; t.finished < len(t.conns); t.finished++ {
		<-t.errs
	}
}

// fetch downloads size bytes from the guest.
func (c *client) fetch(size int64) (int64, error) {
	response, err := c.request(fmt.Sprintf("/bytes?n=%d", size))
	if err != nil {
		return 0, err
	}
	defer response.Body.Close()
	n, err := io.Copy(io.Discard, response.Body)
	if err == nil && n != size {
		err = fmt.Errorf("%d bytes of %d came", n, size)
	}
	return n, err
}

// counter returns the guest's current step counter.
func (c *client) counter() (uint64, error) {
	response, err := c.request("/")
	if err != nil {
		return 0, err
	}
	defer response.Body.Close()
	var status work.GuestStatus
	if err := json.NewDecoder(response.Body).Decode(&status); err != nil {
		return 0, err
	}
	_, err = io.Copy(io.Discard, response.Body)
	return status.Counter, err
}

func (c *client) request(path string) (*http.Response, error) {
	if _, err := io.WriteString(c.conn, "GET "+path+" HTTP/1.1\r\nHost: guest\r\n\r\n"); err != nil {
		return nil, err
	}
	return http.ReadResponse(c.reader, nil)
}
