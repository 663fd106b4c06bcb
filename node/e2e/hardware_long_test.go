//go:build long

package e2e

import (
	"errors"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"vmctl/node/api"
	"vmctl/packaging/lab"
)

// TestFirstHotplug hot-plugs a disk and a NIC into a guest that booted without removable devices.
// An export of the guest must preserve the devices, the memory and the IP addresses.
func TestFirstHotplug(t *testing.T) {
	s := cliLab{bareLab: newPoweredOffLab(t)}
	s.must(s.host.PowerOn(t.Context()))
	g := s.newShellGuest(s.host, "web", "10.77.0.61", "--nic", "bridge=br0", "--ip", "10.77.0.61/24")
	s.vmctl("vm", "disk", "add", "web", "8M")
	s.vmctl("vm", "nic", "add", "web", "network=back")
	const countDevices = "ls /sys/class/net /sys/block | grep -c -e ^eth -e ^vd" // the cloud-init seed counts as a disk
	s.must(g.WaitForOutput(t.Context(), countDevices, "4"))
	s.vmctl("export", "web", s.dir+"/web.vmctl")
	s.vmctl("export", "web", s.dir+"/web.ova")
	s.vmctl("vm", "rm", "web", "--force")
	if output := s.vmctl("import", s.dir+"/web.vmctl") + s.vmctl("vm", "show", "web"); !strings.Contains(output, "web was imported and resumed here") || !strings.Contains(output, "10.77.0.61/24") {
		t.Error(output)
	}
	s.must(g.WaitForOutput(t.Context(), countDevices, "4"))
	if output := s.vmctl("import", s.dir+"/web.ova", "--name", "other", "--dry-run"); !strings.Contains(output, "on network back") {
		t.Error(output)
	}
}

func (s cliLab) expectRefusal(want string, args ...string) {
	s.t.Helper()
	if _, err := s.host.RunVmctl(s.t.Context(), args...); err == nil || !strings.Contains(err.Error(), want) {
		s.t.Errorf("%q: %v; wanted a refusal with %q", args, err, want)
	}
}

// TestHotplug adds and removes disks, NICs, CPUs and memory while the guest runs, and checks that
// the standby on the peer resumes the resulting machine.
func TestHotplug(t *testing.T) {
	s, name := cliLab{bareLab: newClusterLab(t)}, lab.GuestName
	a, b := s.lab.A, s.lab.B
	g := s.newShellGuest(a, name, "10.9.9.9", "--disk", "1M", "--nic", "bridge=br0,removable=true", "--max-cpus", "2", "--max-memory", "192M", "--protection", "ft", "--latency", "200ms")
	expect := func(command, want string) { t.Helper(); s.must(g.WaitForOutput(t.Context(), command, want)) }
	const disks, large = "grep -h . /sys/block/vd*/serial", "awk '/MemTotal/ {print ($2 > 110000)}' /proc/meminfo"
	ping := "ping -c1 -W2 " + lab.SwitchAddr + " >/dev/null; echo $?"
	s.waitState(lab.StandbyQEMUReady)
	s.vmctl("snapshot", "create", name, "small")
	s.vmctl("vm", "disk", "add", name, "8M,name=first")
	expect(disks, "disk0 first")
	s.vmctl("vm", "disk", "add", name, "8M,name=second,format=qcow2")
	expect(disks, "disk0 first second")
	expect("echo one >/dev/vdb; echo two >/dev/vdc; sync", "")
	s.waitState(lab.ReplicaSyncedSince(time.Now()))
	s.vmctl("vm", "disk", "rm", name, "first")
	if content, err := os.ReadFile(filepath.Join(a.StateDir(), "removed", name+"-first.raw")); !strings.HasPrefix(string(content), "one") {
		t.Errorf("the removed disk was not retained: %v", err)
	}
	s.vmctl("vm", "nic", "add", name, "bridge=br0")
	expect("ls /sys/class/net | cat", "eth0 eth1 lo")
	s.vmctl("vm", "nic", "rm", name, "0")
	expect("ip link set eth1 up; ip addr add "+lab.GuestAddr+"/24 dev eth1 2>&-; "+ping, "0")
	expect(large, "0")
	s.vmctl("vm", "set", name, "--cpus", "2", "--memory", "192M")
	expect("echo 1 >/sys/devices/system/cpu/cpu1/online; grep -c ^processor /proc/cpuinfo; "+large, "2 1")
	s.vmctl("vm", "set", name, "--memory", "128M")
	s.expectRefusal("disk disk0 is not removable", "vm", "disk", "rm", name, "disk0")
	s.expectRefusal("while it is stopped", "vm", "set", name, "--display", "vnc")
	s.expectRefusal("no such bridge", "vm", "nic", "add", name, "bridge=nowhere")
	s.must(a.KillAgent())
	s.must(a.StartAgent(t.Context()))
	s.vmctl("snapshot", "create", name, "large")
	since := lab.ReplicaSyncedSince(time.Now())
	s.waitState(func(v api.VM) error { return errors.Join(since(v), lab.StandbyQEMUReady(v)) })

	s.must(a.PowerCut(t.Context()))
	s.host, g.Host = b, b
	s.waitState(lab.GuestInState("running"))
	expect(disks+"; head -n1 /dev/vdc; grep -c ^processor /proc/cpuinfo; "+large+"; "+ping, "disk0 second two 2 0 0")
	if events := s.vmctl("events"); !strings.Contains(events, "by its standby") {
		t.Errorf("the guest was not resumed by a standby:\n%s", events)
	}
	if leftovers, _ := filepath.Glob(filepath.Join(b.StateDir(), "guests", g.UUID, "disks", "first*")); len(leftovers) > 0 {
		t.Errorf("the peer still has %v", leftovers)
	}
	expect("for s in /sys/bus/pci/slots/*; do ! grep -q :01:0a $s/address || echo 0 >$s/power; done", "") // the guest ejects the disk itself
	expect(disks, "disk0 second")
	s.must(a.PowerOn(t.Context()))
	s.waitState(lab.ReplicaSyncedSince(time.Now()))
	s.vmctl("migrate", name)
	s.host, g.Host = a, a
	s.vmctl("vm", "disk", "rm", name, "second", "--delete")
	s.vmctl("snapshot", "restore", name, "large", "--discard-current")
	expect("head -n1 /dev/vdc", "two")
	s.waitState(lab.ReplicaSyncedSince(time.Now()))
}
