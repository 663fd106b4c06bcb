package network

import (
	"errors"
	"net"
	"os/exec"
	"strings"
	"testing"
	"time"

	"golang.org/x/sys/unix"

	"vmctl/vm/specs"
)

// ip runs ip(8) in the test's network namespace.
func ip(t *testing.T, args string) string {
	t.Helper()
	out, err := exec.Command("ip", strings.Fields(args)...).CombinedOutput()
	if err != nil {
		t.Fatalf("ip %s: %v: %s", args, err, out)
	}
	return string(out)
}

// A bridge with STP blocks a new port for twice its forward delay. A tap in LinkUpDroppingFrames has already
// passed that delay at failover, and delivers no stale frames to the guest.
func TestReadyOnSpanningTree(t *testing.T) {
	enterNewNetns(t)
	ip(t, "link add tree0 type bridge stp_state 1 forward_delay 200")
	ip(t, "addr add 192.0.2.1/24 broadcast + dev tree0")
	ip(t, "link set tree0 up")
	tap := specs.BridgeTapName(testUUID, 0)
	if err := errors.Join(AttachTap(tap, "tree0", testMAC, 1), SetTapLinkState(tap, LinkUpDroppingFrames)); err != nil {
		t.Fatal(err)
	}
	guest, err := unix.Open("/dev/net/tun", unix.O_RDWR|unix.O_CLOEXEC|unix.O_NONBLOCK, 0)
	if err != nil {
		t.Fatal(err)
	}
	defer unix.Close(guest)
	request, err := unix.NewIfreq(tap)
	if err != nil {
		t.Fatal(err)
	}
	request.SetUint16(unix.IFF_TAP | unix.IFF_NO_PI | unix.IFF_VNET_HDR)
	if err := unix.IoctlIfreq(guest, unix.TUNSETIFF, request); err != nil {
		t.Fatal(err)
	}
	forwards := func() bool { return strings.Contains(ip(t, "-d link show dev "+tap), "state forwarding") }
	for deadline := time.Now().Add(20 * time.Second); !forwards(); time.Sleep(50 * time.Millisecond) {
		if time.Now().After(deadline) {
			t.Fatal("the bridge does not forward: ", ip(t, "-d link show dev "+tap))
		}
	}
	host, err := net.Dial("udp4", "192.0.2.255:9")
	if err != nil {
		t.Fatal(err)
	}
	defer host.Close()
	receives := func(payload string) bool {
		t.Helper()
		if _, err := host.Write([]byte(payload)); err != nil {
			t.Fatal(err)
		}
		frame := make([]byte, 4096)
		for {
			n, err := unix.Read(guest, frame)
			if err != nil {
				return false
			}
			if strings.Contains(string(frame[:n]), payload) {
				return true
			}
		}
	}
	if receives("early") {
		t.Error("the guest received a frame sent before its link was up")
	}
	if err := SetTapLinkState(tap, LinkUp); err != nil {
		t.Fatal(err)
	}
	if !forwards() {
		t.Error("the bridge port stopped forwarding after link-up: ", ip(t, "-d link show dev "+tap))
	}
	for deadline := time.Now().Add(10 * time.Second); !receives("hello"); time.Sleep(10 * time.Millisecond) {
		if time.Now().After(deadline) {
			t.Fatal("the guest receives nothing")
		}
	}
}
