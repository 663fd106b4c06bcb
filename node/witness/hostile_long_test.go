//go:build long

package witness

import (
	"bytes"
	"fmt"
	"log/slog"
	"net"
	"os"
	"os/exec"
	"path/filepath"
	"strconv"
	"strings"
	"testing"
	"time"

	"vmctl/ha"
)

// maxBuffered is the documented limit of incomplete messages across all clusters.
const maxBuffered = 4 << 20

// TestConnectionAndBufferLimits checks that connections beyond a cluster's limit are refused, and
// that connections are dropped when their incomplete messages exceed the shared buffer limit.
func TestConnectionAndBufferLimits(t *testing.T) {
	dir := t.TempDir()
	log, logged := &logBuffer{}, config(dir)
	logged.Log = slog.New(slog.NewTextHandler(log, nil))
	addr, _ := startWith(t, logged)
	evil, good := enrolTwoClusters(t, dir, addr)
	healthy := dial(t, good, addr, dir)
	var links []*voter
	for i := range maxLinks + 2 {
		v := dial(t, joinNode(t, evil, fmt.Sprint("n", i)), addr, dir)
		links = append(links, v)
		if i < maxLinks {
			v.heartbeat(t) // only a reply shows that the witness has counted the connection
		} else if !v.isDisconnected() {
			t.Errorf("connection %d exceeds the per-cluster limit but was served", i+1)
		}
	}
	again := dial(t, links[0].id, addr, dir) // replaces the first connection
	again.seq = 1 << 20
	again.heartbeat(t)
	if !links[0].isDisconnected() {
		t.Error("the node's older connection was not closed")
	}
	healthy.heartbeat(t, ha.GuestRecord{Guest: "g", Epoch: 1, Owner: "a"})

	// Two clusters with four links each send 1 MiB frames without their last bytes.
	ended := make(chan bool)
	n := 0
	for range 2 {
		cluster := newCluster(t, "more", "a")
		if err := enrol(cluster, addr, readToken(t, dir)); err != nil {
			t.Fatal(err)
		}
		for i := range maxLinks {
			v := dial(t, joinNode(t, cluster, fmt.Sprint("n", i)), addr, dir)
			n++
			go func() {
				part := append([]byte{0, 15, 255, 255, 16}, make([]byte, maxFrame-100)...)
				_, err := v.conn.UnframedConn().Write(part)
				ended <- err != nil || v.isDisconnected()
			}()
		}
	}
	cut := 0
	for range n {
		if <-ended {
			cut++
		}
	}
	if cut < n-maxBuffered/maxFrame {
		t.Errorf("%d of %d incomplete 1 MiB messages are still buffered", n-cut, n)
	}
	// The link timeout also closes these connections, so check the reason too.
	if got := log.count("incomplete messages"); got < n-maxBuffered/maxFrame {
		t.Errorf("%d of %d connections were dropped for the buffer limit", got, n)
	}
	healthy = dial(t, good, addr, dir)
	healthy.seq = 1 << 20
	healthy.heartbeat(t, ha.GuestRecord{Guest: "g", Epoch: 1, Owner: "a"})
}

// TestSilentConnectionsTimeOut checks that the witness closes a stalled handshake, a stalled
// enrolment and a silent link. An active link continues, and a new node is admitted afterwards.
func TestSilentConnectionsTimeOut(t *testing.T) {
	dir := t.TempDir()
	addr, _ := start(t, dir)
	evil, good := enrolTwoClusters(t, dir, addr)
	owner := dial(t, good, addr, dir)
	stopHeartbeats := keepAlive(owner)
	stranger := dialTCP(t, addr)
	enrolment, silent := dialEnrol(t, evil, addr, dir), dial(t, evil, addr, dir)
	if !isClosed(stranger) {
		t.Error("a stalled handshake stays open")
	}
	if !enrolment.isDisconnected() {
		t.Error("a stalled enrolment stays open")
	}
	if !silent.isDisconnected() {
		t.Error("a silent link stays open")
	}
	if err := stopHeartbeats(); err != nil {
		t.Errorf("the active link: %v", err)
	}
	owner.heartbeat(t, ha.GuestRecord{Guest: "g", Epoch: 1, Owner: "a"})
	dial(t, joinNode(t, good, "b"), addr, dir).ask(t, ha.FailoverPreVote{Guest: "g", Epoch: 2})
}

// TestTenThousandConnections floods the witness from one address with silent, slow and malformed
// connections. The witness must stay small, keep an existing link, and accept a new link from
// another host.
func TestTenThousandConnections(t *testing.T) {
	dir := t.TempDir()
	t.Setenv("GOGC", "100")
	process, addr := startProcess(t, buildWithoutRace(t), dir)
	shop := newCluster(t, "shop", "a")
	if err := enrol(shop, addr, readToken(t, dir)); err != nil {
		t.Fatal(err)
	}
	owner := dial(t, shop, addr, dir)
	record := ha.GuestRecord{Guest: "g", Epoch: 1, Owner: "a"}
	owner.heartbeat(t, record)
	before := rssBytes(t, process.Process.Pid)
	stranger := net.Dialer{LocalAddr: &net.TCPAddr{IP: net.IPv4(127, 0, 0, 66)}, Timeout: 5 * time.Second}
	var held []net.Conn
	defer func() {
		for _, conn := range held {
			conn.Close()
		}
	}()
	maxOpen := 0
	for i := range 10_000 {
		conn, err := stranger.Dial("tcp", addr)
		if err != nil {
			t.Fatal(err)
		}
		switch i % 4 {
		case 1:
			_, _ = conn.Write([]byte{22})
		case 2:
			_, _ = conn.Write([]byte("GET / HTTP/1.1\r\n\r\n"))
		case 3:
			_, _ = conn.Write(append([]byte{22, 3, 1, 0x3f, 0xff}, bytes.Repeat([]byte{1}, 100)...))
		}
		if held = append(held, conn); len(held) > 1000 {
			held[0].Close()
			held = held[1:]
		}
		if i%1000 == 999 {
			maxOpen = max(maxOpen, countOpenFiles(t, process.Process.Pid))
			owner.heartbeat(t, record)
		}
	}
	dial(t, joinNode(t, shop, "b"), addr, dir).ask(t, ha.FailoverPreVote{Guest: "g", Epoch: 2})
	after := rssBytes(t, process.Process.Pid)
	t.Logf("open files at most %d, memory %.1f MB before and %.1f MB after", maxOpen, float64(before)/1e6, float64(after)/1e6)
	if maxOpen > 200 {
		t.Errorf("the witness had %d open files, want at most 200", maxOpen)
	}
	if after > before+20e6 {
		t.Errorf("the witness grew from %d to %d bytes", before, after)
	}
}

// buildWithoutRace builds this package's test binary without the race detector, whose shadow memory
// would dominate the resident size.
func buildWithoutRace(t *testing.T) string {
	t.Helper()
	binary := filepath.Join(t.TempDir(), "witness.test")
	build := exec.CommandContext(t.Context(), "go", "test", "-c", "-vet=off", "-race=false", "-o", binary, ".")
	build.Env = append(os.Environ(), "CGO_ENABLED=0")
	if out, err := build.CombinedOutput(); err != nil {
		t.Fatalf("build the test binary: %v\n%s", err, out)
	}
	return binary
}

func countOpenFiles(t *testing.T, pid int) int {
	t.Helper()
	entries, err := os.ReadDir(fmt.Sprintf("/proc/%d/fd", pid))
	if err != nil {
		t.Fatal(err)
	}
	return len(entries)
}

// rssBytes returns a process's VmRSS in bytes.
func rssBytes(t *testing.T, pid int) int {
	t.Helper()
	data, err := os.ReadFile(fmt.Sprintf("/proc/%d/status", pid))
	if err != nil {
		t.Fatal(err)
	}
	_, rest, _ := strings.Cut(string(data), "VmRSS:")
	kb, err := strconv.Atoi(strings.Fields(rest)[0])
	if err != nil {
		t.Fatal(err)
	}
	return kb * 1024
}
