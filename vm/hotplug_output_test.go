package vm

import (
	"context"
	"runtime"
	"testing"

	"github.com/vishvananda/netlink"
	"golang.org/x/sys/unix"

	"vmctl/vm/qmp"
	"vmctl/vm/qmp/qmptest"
	"vmctl/vm/specs"
)

// plainGuard is the guard of a QEMU that does not exist.
type plainGuard struct{ Guard }

func (plainGuard) QEMUPID() int { return 0 }

func TestHotpluggedNICOfFTGuestBeginsFiltered(t *testing.T) {
	runtime.LockOSThread() // the thread and its namespace end with the test
	if err := unix.Unshare(unix.CLONE_NEWNET); err != nil {
		t.Fatal(err)
	}
	if err := netlink.LinkAdd(&netlink.Bridge{LinkAttrs: netlink.LinkAttrs{Name: "br0"}}); err != nil {
		t.Fatal(err)
	}
	for level, want := range map[string]int{specs.ProtectFT: 2, specs.ProtectResume: 0} {
		server := qmptest.StartFakeMachine(t, qmp.StateRunning)
		for _, command := range []string{"qom-list", "query-named-block-nodes", "netdev_add", "chardev-add", "object-add"} {
			server.SetReply(command, []any{})
		}
		redirectors := make(chan int, 1)
		server.Handle("device_add", func(*qmptest.Call) (any, error) { redirectors <- len(server.Calls("object-add")); return nil, nil })
		monitor, err := qmp.Dial(context.Background(), server.SocketPath(), nil)
		if err != nil {
			t.Fatal(err)
		}
		defer monitor.Close()
		spec := specs.Spec{Name: "web", Hotplug: new(true), Protection: specs.Protection{Level: level}, NICs: []specs.NIC{{Bridge: "br0", Removable: true}}}.WithDefaults(Host{})
		platform, _ := testPlatform()
		m := NewMachine(platform, spec, Layout{}, plainGuard{})
		m.monitor = monitor
		if err := (Hotplugger{Machine: m}).PlugMissingDevices(t.Context(), spec); err != nil {
			t.Fatal(err)
		}
		if got := <-redirectors; got != want {
			t.Errorf("protection %s: the NIC is added behind %d redirectors, want %d", level, got, want)
		}
	}
}
