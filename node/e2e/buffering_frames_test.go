//go:build long

package e2e

import (
	"fmt"
	"io"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"golang.org/x/sys/unix"

	"vmctl/packaging/lab"
	"vmctl/packaging/testguest/work"
)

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
