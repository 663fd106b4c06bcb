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

	"vmctl/node/e2e/lab"
	"vmctl/packaging/testguest/work"
	"vmctl/store/seedtest"
)

var heldFaultsRandom = seedtest.New()

var heldFaults = flag.Int("held.faults", 3, "take a guest whose output is held over so many times while clients talk with it")

// TestHeldAmidFaults checks output buffering under faults. Clients use persistent connections while
// the owner loses power, link or agent at random times, and the agent is stopped in the middle of
// forwarding frames. No response may be rolled back and no connection may break. As a control, the
// test first shows that the same clients soon see such a failure with checkpoints alone. TCP hides
// duplicated and reordered frames, so the guest's numbered records are checked for those.
func TestHeldAmidFaults(t *testing.T) {
	b := sharedBench(t, resumed)
	b.afterwards("vm", "set", lab.GuestName, "--protection", "resume")
	clients := b.talk()
	for n := 1; ; n++ {
		b.strike(heldFaultKinds[0])
		if err := clients.failed(10 * time.Second); err != nil {
			t.Logf("with checkpoints alone, after %d power cuts: %v", n, err)
			break
		}
		if n == 5 {
			t.Fatal("with checkpoints alone the clients have seen nothing: the test shows little")
		}
	}
	clients.end()

	_, err := b.A.CLI(t.Context(), "vm", "set", lab.GuestName, "--protection", "ft")
	b.must(err)
	b.held()
	heard := b.recorder.Records()
	clients = b.talk()
	for n := range *heldFaults {
		fault := heldFaultKinds[n%len(heldFaultKinds)]
		for range heldFaultsRandom.IntN(6) { // often in mid-frame, since one client downloads continuously
			time.Sleep(time.Duration(heldFaultsRandom.Int64N(int64(300 * time.Millisecond))))
			b.must(b.A.Signal(syscall.SIGSTOP))
			time.Sleep(time.Duration(heldFaultsRandom.Int64N(int64(80 * time.Millisecond))))
			b.must(b.A.Signal(syscall.SIGCONT))
		}
		last, stint := b.strike(fault)
		t.Logf("%d, %s: heard until counter %d, goes on at %d", n+1, fault.name, last, stint.From)
		if stint.From <= last {
			t.Errorf("what it has sent is taken back")
		}
		if err := clients.failed(0); err != nil {
			t.Fatalf("after %s: %v", fault.name, err)
		}
	}
	if wrong := b.recorder.Disorder(heard); len(wrong) > 0 {
		t.Errorf("records came twice or out of order: %q", wrong)
	}
	t.Logf("%d answers over one connection, %d MB over another", clients.answers.Load(), clients.fetched.Load()>>20)
	clients.end()
}

type heldFault struct {
	name        string
	throw, mend func(b *bench) error
}

var heldFaultKinds = []heldFault{
	{"power cut", func(b *bench) error { return b.A.PowerCut(b.t.Context()) }, func(b *bench) error { return b.A.PowerOn(b.t.Context()) }},
	{"cable pulled", func(b *bench) error { return b.A.Unplug(b.t.Context()) }, func(b *bench) error { return b.A.Plug(b.t.Context()) }},
	{"agent stopped", func(b *bench) error { return b.A.Signal(syscall.SIGSTOP) }, func(b *bench) error { return b.A.Signal(syscall.SIGCONT) }},
}

// failOverWith injects a fault, waits for the failover and repairs the fault. last is the last
// counter received from the old owner.
func (b *bench) strike(fault heldFault) (last uint64, stint lab.Stint) {
	b.t.Helper()
	time.Sleep(time.Duration(heldFaultsRandom.Int64N(int64(time.Second))))
	thrown := time.Now()
	b.must(fault.throw(b))
	stint = b.resumed(b.B, thrown)
	stints := b.recorder.Stints()
	last = stints[len(stints)-2].To
	b.must(fault.mend(b))
	b.swap()
	b.synced(b.A)
	return last, stint
}

// trafficClients send requests to the guest continuously until they see an error.
type talkers struct {
	conns            []*client
	answers, fetched atomic.Int64
	ended            chan error // one error per client
	over             int
}

func (b *bench) talk() *talkers {
	b.t.Helper()
	t := &talkers{conns: []*client{b.client(), b.client()}, ended: make(chan error, 2)}
	go func() {
		for newest := uint64(0); ; {
			counter, err := t.conns[0].counter()
			if err == nil && counter < newest {
				err = fmt.Errorf("the guest has answered %d, and then %d", newest, counter)
			}
			if err != nil {
				t.ended <- err
				return
			}
			t.answers.Add(1)
			newest = counter
		}
	}()
	go func() {
		for {
			n, err := t.conns[1].fetch(200_000)
			if err != nil {
				t.ended <- fmt.Errorf("fetch %d bytes: %w", 200_000, err)
				return
			}
			t.fetched.Add(n)
			time.Sleep(time.Duration(heldFaultsRandom.Int64N(int64(200 * time.Millisecond)))) // leaves bandwidth for other traffic
		}
	}()
	return t
}

// waitForError returns the next error that a client sees, or nil after the timeout.
func (t *talkers) failed(patience time.Duration) error {
	select {
	case err := <-t.ended:
		t.over++
		return err
	case <-time.After(patience):
		return nil
	}
}

func (t *talkers) end() {
	for _, c := range t.conns {
		_ = c.conn.Close()
	}
	for ; t.over < len(t.conns); t.over++ {
		<-t.ended
	}
}

// fetch downloads size bytes from the guest.
func (c *client) fetch(size int64) (int64, error) {
	answer, err := c.request(fmt.Sprintf("/bytes?n=%d", size))
	if err != nil {
		return 0, err
	}
	defer answer.Body.Close()
	n, err := io.Copy(io.Discard, answer.Body)
	if err == nil && n != size {
		err = fmt.Errorf("%d bytes of %d came", n, size)
	}
	return n, err
}

// counter returns the guest's current step counter.
func (c *client) counter() (uint64, error) {
	answer, err := c.request("/")
	if err != nil {
		return 0, err
	}
	defer answer.Body.Close()
	var status work.Status
	if err := json.NewDecoder(answer.Body).Decode(&status); err != nil {
		return 0, err
	}
	_, err = io.Copy(io.Discard, answer.Body)
	return status.Counter, err
}

func (c *client) request(path string) (*http.Response, error) {
	if _, err := io.WriteString(c.conn, "GET "+path+" HTTP/1.1\r\nHost: guest\r\n\r\n"); err != nil {
		return nil, err
	}
	return http.ReadResponse(c.from, nil)
}
