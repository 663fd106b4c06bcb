//go:build long

package e2e

import (
	"bytes"
	"errors"
	"fmt"
	"io"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"golang.org/x/sys/unix"

	"vmctl/node/api"
	"vmctl/packaging/lab"
	"vmctl/packaging/testguest/work"
)

// TestBufferingWithoutPeer partitions a guest with output buffering from its peer. Output must
// resume once the replica is outdated or, with --degraded=hold, only when the peer is back. Killing
// the agent blocks output until the next agent runs.
func TestBufferingWithoutPeer(t *testing.T) {
	b := sharedTestbed(t, resumeLab)
	b.onReset("vm", "set", lab.GuestName, "--protection", "resume", "--degraded", "run")
	set := func(args ...string) {
		_, err := b.A.RunVmctl(t.Context(), append([]string{"vm", "set", lab.GuestName}, args...)...)
		b.must(err)
		b.waitSynced(b.A)
	}
	set("--protection", "ft")
	last, _, _ := b.recorder.LastGuestStatus()
	b.killAgent(b.A)
	b.must(b.A.StartAgent(t.Context()))
	b.waitForProgress(last)
	b.waitSynced(b.A)

	b.must(b.Partition(t.Context(), b.A, b.B))
	b.waitForAlarm(b.A, "unprotected", true)
	last, _, _ = b.recorder.LastGuestStatus()
	b.waitForProgress(last)
	b.must(b.HealFaults(t.Context()))
	b.waitSynced(b.A)

	set("--degraded", "hold")
	b.must(b.Partition(t.Context(), b.A, b.B))
	b.waitForAlarm(b.A, "unprotected", true)
	before := b.recorder.GuestDatagramCount()
	time.Sleep(3 * time.Second) // only waiting can show that nothing arrives
	if received := b.recorder.GuestDatagramCount() - before; received > 0 {
		t.Errorf("%d records left the host without being replicated to the peer", received)
	}
	b.must(b.HealFaults(t.Context()))
	b.waitSynced(b.A)
	last, _, _ = b.recorder.LastGuestStatus()
	b.waitForProgress(last)
}

// TestBufferingOverheadReport checks that `vmctl ft measure` reports the overhead of output buffering
// and leaves the guest's protection unchanged.
func TestBufferingOverheadReport(t *testing.T) {
	b := sharedTestbed(t, resumeLab)
	out, err := b.A.RunVmctl(t.Context(), "ft", "measure", lab.GuestName, "--duration", "12s")
	b.must(err)
	t.Log(out)
	for _, want := range []string{"checkpoints per second", "guest traffic sent", "added latency", "Use "} {
		if !strings.Contains(out, want) {
			t.Errorf("no %q", want)
		}
	}
	_, err = b.A.WaitForGuestState(t.Context(), 10*time.Second, func(v api.VM) error {
		if v.Protection.Output != nil {
			return errors.New("its output is still held")
		}
		return lab.ReplicaSynced(v)
	})
	b.must(err)
	last, _, _ := b.recorder.LastGuestStatus()
	b.waitForProgress(last)
}

// secondBridge prepares a lab by adding the bridge br1 to both hosts.
func secondBridge(l *lab.Lab) error {
	for _, h := range []*lab.Host{l.A, l.B} {
		for _, args := range []string{"link add br1 type bridge", "link set br1 mtu 9000 up", "addr add 10.88.0.1/24 dev br1"} {
			if out, err := exec.Command("ip", append([]string{"-n", h.NetNamespace()}, strings.Fields(args)...)...).CombinedOutput(); err != nil {
				return fmt.Errorf("ip %s: %w: %s", args, err, out)
			}
		}
	}
	return prepareNothing(l)
}

// TestBufferedFrames has a guest with output buffering send frames of every kind from its second
// NIC. Each frame must leave intact, in order and exactly once. DHCP must work on that NIC, and
// after a failover the NIC's new location must be announced to the switches.
func TestBufferedFrames(t *testing.T) {
	b := disposableTestbed(t, &labKind{prepare: secondBridge, flags: []string{"--protection", "ft", "--nic", "bridge=br0", "--nic", "bridge=br1"}})
	b.waitSynced(b.A)
	capture, err := lab.CaptureFrames(t.Context(), b.A, "br1")
	b.must(err)
	defer capture.Close()
	for name := range work.PayloadSizeByKind {
		t.Run(name, func(t *testing.T) {
			if response := b.get("/frames?card=eth1&kind=" + name); response != "" {
				t.Fatal(response)
			}
			for want := range work.TestFramesPerKind {
				frame, ok := capture.NextFrame(work.TestFrameEtherType, 10*time.Second)
				n, intact := work.ParseFrameNumber(name, frame.Payload)
				if !ok || !intact || n != want || (frame.VLAN == work.TestFrameVLAN) != (name == "vlan") {
					t.Fatalf("after %d frames: %t, frame %d, intact: %t, VLAN %d", want, ok, n, intact, frame.VLAN)
				}
			}
			if frame, ok := capture.NextFrame(work.TestFrameEtherType, 300*time.Millisecond); ok {
				n, _ := work.ParseFrameNumber(name, frame.Payload)
				t.Errorf("frame %d is a duplicate", n)
			}
		})
	}
	t.Run("DHCP", func(t *testing.T) {
		config := filepath.Join(t.TempDir(), "udhcpd.conf")
		b.must(os.WriteFile(config, []byte("start 10.88.0.20\nend 10.88.0.20\ninterface br1\nlease_file "+config+".leases\npidfile "+config+".pid\n"), 0o600))
		server := exec.CommandContext(t.Context(), "ip", "netns", "exec", b.A.NetNamespace(), "busybox", "udhcpd", "-f", config)
		b.must(server.Start())
		defer func() { _ = server.Process.Kill(); _ = server.Wait() }()
		if response := b.get("/lease?card=eth1"); !strings.Contains(response, "10.88.0.20 obtained") {
			t.Errorf("the guest got no address: %s", response)
		}
	})

	announceCount := make(chan int, 1)
	go func() { // count RARP announcements on host b, where the standby's NIC already exists
		announced := 0
		defer func() { announceCount <- announced }()
		capture, err := lab.CaptureFrames(t.Context(), b.B, "br1")
		if err != nil {
			t.Error(err)
			return
		}
		defer capture.Close()
		for wait := 30 * time.Second; ; wait = 2 * time.Second {
			if _, ok := capture.NextFrame(unix.ETH_P_RARP, wait); !ok {
				return
			}
			announced++
		}
	}()
	cut := b.powerCut(b.A)
	b.expectResumed(b.B, cut)
	if n := <-announceCount; n < announcements {
		t.Errorf("the guest was announced only %d times after the failover", n)
	}
}

// announcements is the number of RARP frames that QEMU sends for each NIC.
const announcements = 5

// get sends a GET request to the guest and returns the response body.
func (b *testbed) get(path string) string {
	b.t.Helper()
	response, err := b.dialGuest().request(path)
	b.must(err)
	defer response.Body.Close()
	body, err := io.ReadAll(response.Body)
	b.must(err)
	return string(body)
}

// TestOutputBufferFull fills the output buffer of a guest with --degraded=hold while its peer is
// unreachable, then requests more data over TCP. All of that data must arrive once the peer is
// back.
func TestOutputBufferFull(t *testing.T) {
	b := newTestbed(t, "--protection", "ft", "--degraded", "hold")
	b.waitForBuffering()
	filler, c := b.dialGuest(), b.dialGuest()
	b.must(b.Partition(t.Context(), b.A, b.B))
	// Fill the output buffer with 39 MB of raw Ethernet frames. TCP output could not fill it,
	// because the guest would stop sending at the TCP window.
	_, err := io.WriteString(filler.conn, strings.Repeat("GET /frames?card=eth0&kind=jumbo HTTP/1.1\r\nHost: guest\r\n\r\n", 22))
	b.must(err)
	b.must(lab.Eventually(t.Context(), time.Minute, func() error {
		if !bytes.Contains(b.logOf(b.A), []byte("output buffer is full")) {
			return errors.New("the gate is not full")
		}
		return nil
	}))
	b.waitForAlarm(b.A, "unprotected", true)
	_, err = io.WriteString(c.conn, "GET /bytes?n=1000000 HTTP/1.1\r\nHost: guest\r\n\r\n")
	b.must(err)
	b.must(b.HealFaults(t.Context()))
	b.must(c.conn.SetDeadline(time.Now().Add(2 * time.Minute)))
	response, err := http.ReadResponse(c.reader, nil)
	b.must(err)
	defer response.Body.Close()
	if n, err := io.Copy(io.Discard, response.Body); err != nil || n != 1_000_000 {
		t.Errorf("received %d bytes, %v", n, err)
	}
	if outOfOrder := b.recorder.OutOfOrderGuestDatagrams(0); len(outOfOrder) > 0 {
		t.Errorf("records were duplicated or out of order: %q", outOfOrder)
	}
}
