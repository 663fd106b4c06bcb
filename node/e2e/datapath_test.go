//go:build long

package e2e

import (
	"errors"
	"strings"
	"testing"
	"time"

	"vmctl/node/api"
	"vmctl/node/e2e/lab"
)

// TestMultiqueue takes a guest with two queues per device through hot-plug, a snapshot, a migration
// and a failover. If the kernel lacks vhost-net, QEMU forwards the packets.
func TestMultiqueue(t *testing.T) {
	s, name := cliLab{bareLab: newClusterLab(t)}, lab.GuestName
	a, b := s.lab.A, s.lab.B
	g := s.newShellGuest(a, name, lab.GuestAddr, "--disk", "1M", "--nic", "bridge=br0", "--cpus", "2", "--queues", "2", "--vhost", "--protection", "resume")
	expect := func(command, want string) { t.Helper(); s.must(g.WaitForOutput(t.Context(), command, want)) }
	const queues = "ls -d /sys/block/vd*/mq/* /sys/class/net/eth*/queues/tx-* | wc -l"
	ping := "; ping -c1 -W2 " + lab.SwitchAddr + " >/dev/null; echo $?"
	expect(queues+ping+"; grep -c avx2 /proc/cpuinfo", "4 0 2")
	s.vmctl("vm", "disk", "add", name, "8M,name=more")
	s.vmctl("vm", "nic", "add", name, "bridge=br0")
	expect("echo kept >/dev/vdb; sync; ip link set eth1 up; "+queues, "8")
	s.expectRefusal("vhost-net bypasses", "vm", "set", name, "--protection", "ft")
	s.expectRefusal("only while it is stopped", "vm", "set", name, "--queues", "1")
	s.waitState(lab.ReplicaSyncedSince(time.Now()))
	s.vmctl("snapshot", "create", name, "both")
	s.vmctl("snapshot", "restore", name, "both", "--discard-current")
	expect(queues+ping, "8 0")
	s.vmctl("migrate", name)
	s.host, g.Host = b, b
	since := lab.ReplicaSyncedSince(time.Now())
	s.waitState(func(v api.VM) error { return errors.Join(since(v), lab.StandbyQEMUReady(v)) })
	s.must(b.PowerCut(t.Context()))
	s.host, g.Host = a, a
	s.waitState(lab.GuestInState("running"))
	expect("head -n1 /dev/vdb; "+queues+ping, "kept 8 0")

	s.must(b.PowerOn(t.Context()))
	s.waitState(lab.ReplicaSyncedSince(time.Now()))
	s.vmctl("vm", "kill", name)
	s.vmctl("vm", "set", name, "--protection", "ft")
	if shown := s.vmctl("vm", "show", name); strings.Contains(shown, "vhost") || !strings.Contains(shown, "x86-64-v3") {
		t.Errorf("a guest with ft:\n%s", shown)
	}
}

// TestRestoreOnLesserCPU checks that a snapshot's memory is not loaded into a CPU that lacks
// features the guest has seen. The guest boots from the snapshot's disks instead.
func TestRestoreOnLesserCPU(t *testing.T) {
	s := cliLab{bareLab: newPoweredOffLab(t)}
	s.must(s.host.InstallScript("qemu-system-x86_64", "exec "+s.host.DefaultQEMUPath()+" \"$@\"\n"))
	s.must(s.host.PowerOn(t.Context()))
	s.expectRefusal("supports only x86-64-v3", "vm", "create", "big", "--cpu", "x86-64-v4")
	s.newShellGuest(s.host, "web", "10.77.0.61", "--cpu", "x86-64-v3")
	s.vmctl("snapshot", "create", "web", "before")
	s.must(s.host.InstallScript("qemu-system-x86_64", "exec "+s.host.DefaultQEMUPath()+" \"${@/+avx2/-avx2}\"\n"))
	output := s.vmctl("snapshot", "restore", "web", "before", "--discard-current") + s.vmctl("events", "--vm", "web")
	if !strings.Contains(output, "boots from the disks") || !strings.Contains(output, "lacks features that the guest has seen: avx2.") {
		t.Error(output)
	}
}
