//go:build long

package witness

import (
	"net"
	"os"
	"slices"
	"strconv"
	"strings"
	"testing"
	"time"

	"golang.org/x/sys/unix"

	"vmctl/ha"
	"vmctl/node/lease"
	"vmctl/node/transport"
)

// porterPIDs returns the PIDs of this process's porters, the TLS handshake helpers.
func porterPIDs(t *testing.T) (pids []int) {
	t.Helper()
	tasks, err := os.ReadDir("/proc/self/task")
	if err != nil {
		t.Fatal(err)
	}
	for _, task := range tasks {
		data, err := os.ReadFile("/proc/self/task/" + task.Name() + "/children")
		if err != nil {
			continue // the thread has exited
		}
		for _, text := range strings.Fields(string(data)) {
			pid, err := strconv.Atoi(text)
			if err != nil {
				t.Fatal(err)
			}
			if line, err := os.ReadFile("/proc/" + text + "/cmdline"); err == nil && strings.HasPrefix(string(line), "porter") {
				pids = append(pids, pid)
			}
		}
	}
	return pids
}

// waitUntil polls until done returns true, and fails the test on timeout.
func waitUntil(t *testing.T, what string, timeout time.Duration, done func() bool) {
	t.Helper()
	for began := time.Now(); !done(); time.Sleep(10 * time.Millisecond) {
		if time.Since(began) > timeout {
			t.Fatalf("%s: not within %s", what, timeout)
		}
	}
}

// openIdleConn opens an idle connection so that a porter is started, and returns the porter's PID.
func openIdleConn(t *testing.T, addr string) (conn net.Conn, pid int) {
	t.Helper()
	conn, err := net.Dial("tcp", addr)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { conn.Close() })
	waitUntil(t, "a porter", 5*time.Second, func() bool { return len(porterPIDs(t)) == 1 })
	return conn, porterPIDs(t)[0]
}

// dialWithRetry dials until it succeeds, as a node does, and fails the test on timeout.
func dialWithRetry(t *testing.T, id *transport.Identity, addr, dir string, timeout time.Duration) *voter {
	t.Helper()
	for began := time.Now(); ; {
		conn, err := id.Dial(t.Context(), remote(t, addr, dir), lease.Purpose, "", lease.Options())
		if err == nil {
			t.Cleanup(func() { conn.Close() })
			return &voter{id: id, conn: conn, seq: uint64(time.Now().UnixNano()), in: lease.NewDecoder(witnessID(t, dir))}
		}
		if time.Since(began) > timeout {
			t.Fatalf("no connection within %s: %v", timeout, err)
		}
	}
}

// TestPorterFailure checks that a porter that dies or hangs loses only the handshakes in progress.
// Existing links continue, nothing is left behind, and the next porter admits nodes.
func TestPorterFailure(t *testing.T) {
	for name, do := range map[string]func(pid int) error{
		"killed":  func(pid int) error { return unix.Kill(pid, unix.SIGKILL) },
		"stopped": func(pid int) error { return unix.Kill(pid, unix.SIGSTOP) },
		"asked":   func(pid int) error { return unix.Kill(pid, unix.SIGTERM) },
	} {
		t.Run(name, func(t *testing.T) {
			dir := t.TempDir()
			addr, stop := start(t, dir)
			shop := newCluster(t, "shop", "a")
			if err := enrol(shop, addr, readToken(t, dir)); err != nil {
				t.Fatal(err)
			}
			owner := dial(t, shop, addr, dir)
			record := ha.Record{Guest: "g", Epoch: 1, Owner: "a"}
			owner.heartbeat(t, record)
			stopHeartbeats := keepAlive(owner)
			stranger, pid := openIdleConn(t, addr)
			if err := do(pid); err != nil {
				t.Fatal(err)
			}
			second := dialWithRetry(t, joinNode(t, shop, "b"), addr, dir, 25*time.Second)
			second.ask(t, ha.Ask{Guest: "g", Epoch: 2})
			if err := stopHeartbeats(); err != nil {
				t.Errorf("the link of before: %v", err)
			}
			_ = stranger.SetReadDeadline(time.Now().Add(10 * time.Second))
			if _, err := stranger.Read(make([]byte, 1)); os.IsTimeout(err) {
				t.Error("a handshake of the dead porter goes on")
			}
			if now := porterPIDs(t); slices.Contains(now, pid) || len(now) > 1 {
				t.Errorf("after porter %d there are %v", pid, now)
			}
			stop()
			if left := porterPIDs(t); len(left) > 0 {
				t.Errorf("porters %v outlive the witness", left)
			}
		})
	}
}

// TestPorterExitsWhenIdle checks that a porter runs only while connections arrive, and that its
// exit affects no link.
func TestPorterExitsWhenIdle(t *testing.T) {
	dir := t.TempDir()
	addr, _ := start(t, dir)
	if n := len(porterPIDs(t)); n != 0 {
		t.Errorf("%d porters before anybody came", n)
	}
	shop := newCluster(t, "shop", "a")
	if err := enrol(shop, addr, readToken(t, dir)); err != nil {
		t.Fatal(err)
	}
	owner := dial(t, shop, addr, dir)
	record := ha.Record{Guest: "g", Epoch: 1, Owner: "a"}
	owner.heartbeat(t, record)
	if n := len(porterPIDs(t)); n > 1 {
		t.Errorf("%d porters", n)
	}
	stopHeartbeats := keepAlive(owner)
	waitUntil(t, "the porter's end", 20*time.Second, func() bool { return len(porterPIDs(t)) == 0 })
	if err := stopHeartbeats(); err != nil {
		t.Error(err)
	}
	owner.heartbeat(t, record)
	dial(t, joinNode(t, shop, "b"), addr, dir).ask(t, ha.Ask{Guest: "g", Epoch: 2})
}
