package vm

import (
	"context"
	"errors"
	"fmt"
	"net"
	"os"
	"os/exec"
	"runtime"
	"slices"
	"syscall"
	"testing"

	"github.com/vishvananda/netlink"

	"vmctl/store/needtest"
	"vmctl/vm/guard"
	"vmctl/vm/network"
	"vmctl/vm/specs"
)

// thisProcess stands for a QEMU, whose user networking makes the same system calls as the test.
type thisProcess struct{ Guard }

func (thisProcess) QEMUPID() int { return os.Getpid() }

func (thisProcess) LaunchConfig() guard.LaunchConfig { return guard.LaunchConfig{} }

func TestNATDoesNotReachItsHost(t *testing.T) {
	needtest.Root(t)
	const isChild = "VMCTL_TEST_NAT"
	if os.Getenv(isChild) == "" {
		defer RemoveStaleCgroups()
		child := exec.Command(os.Args[0], "-test.run=^"+t.Name()+"$")
		child.Env, child.SysProcAttr = append(os.Environ(), isChild+"=1"), &syscall.SysProcAttr{Cloneflags: syscall.CLONE_NEWNET}
		if output, err := child.CombinedOutput(); err != nil {
			t.Fatalf("%v: %s", err, output)
		}
		return
	}

	loopback, err := netlink.LinkByName("lo")
	must(t, err)
	must(t, netlink.LinkSetUp(loopback))
	listen := func() net.PacketConn {
		socket, err := net.ListenPacket("udp4", "127.0.0.1:0")
		must(t, err)
		return socket
	}
	expect := func(isRefused bool, endpoints ...string) {
		t.Helper()
		for _, endpoint := range endpoints {
			if _, err := net.Dial("tcp", endpoint); errors.Is(err, syscall.EPERM) != isRefused {
				t.Errorf("%s: %v", endpoint, err)
			}
		}
	}

	service := listen() // a socket stays in the cgroup in which it was opened
	host := hostNetwork{}
	setAccess := func(isAllowed, wantOlderSockets bool) {
		t.Helper()
		hasOlderSockets, err := host.SetHostAccess(thisProcess{}, isAllowed)
		if err != nil || hasOlderSockets != wantOlderSockets {
			t.Fatalf("older sockets escape: %t, %v", hasOlderSockets, err)
		}
	}

	must(t, CheckNATFilterSupport())
	setAccess(false, true)
	expect(true, "127.0.0.1:80", "127.9.9.9:80", "0.0.0.0:80", "[::1]:80")
	expect(false, "127.0.0.53:53", "192.0.2.1:80")

	address, err := netlink.ParseAddr("192.0.2.1/32")
	must(t, err)
	must(t, netlink.AddrAdd(loopback, address))
	setAccess(false, false)
	expect(true, "192.0.2.1:80")

	forward := listen()
	if _, err := forward.WriteTo([]byte("unasked"), service.LocalAddr()); !errors.Is(err, syscall.EPERM) {
		t.Errorf("a datagram to the host: %v", err)
	}
	_, sendErr := service.WriteTo([]byte("request"), forward.LocalAddr())
	_, client, err := forward.ReadFrom(make([]byte, 10))
	must(t, errors.Join(sendErr, err))
	_, err = forward.WriteTo([]byte("reply"), client)
	must(t, err)
	if got := host.NATDrops(thisProcess{})[network.DropHost]; got != 6 {
		t.Errorf("%d drops were counted", got)
	}

	setAccess(true, false)
	expect(false, "127.0.0.1:80")

	setAccess(false, true)
	runtime.LockOSThread()
	must(t, os.WriteFile("/proc/thread-self/comm", []byte("msgr-worker-0"), 0))
	expect(false, "192.0.2.1:6789")
}

// newWall is a host on which QEMU has opened its ports before it got its cgroup.
type newWall struct{ TapManager }

func (newWall) SetHostAccess(Guard, bool) (bool, error) { return true, nil }

type humanMonitor struct{ lines []string }

func (m *humanMonitor) Execute(_ context.Context, _ string, arguments, _ any) error {
	m.lines = append(m.lines, fmt.Sprint(arguments.(qmpObject)["command-line"]))
	return nil
}

func TestForwardedUDPPortIsOpenedBehindTheFilter(t *testing.T) {
	nic := specs.NIC{Type: specs.NICUser, Slot: 3, Forward: []string{"tcp:127.0.0.1:8080:80", "udp:127.0.0.1:5353:53"}}
	var monitor humanMonitor
	must(t, Platform{Network: newWall{}}.limitNAT(nil, &monitor, specs.Spec{NICs: []specs.NIC{nic.Restricted()}}))

	want := []string{"hostfwd_remove n2 udp:127.0.0.1:5353", "hostfwd_add n2 udp:127.0.0.1:5353-:53"}
	if !slices.Equal(monitor.lines, want) {
		t.Errorf("QEMU got %q", monitor.lines)
	}
}
