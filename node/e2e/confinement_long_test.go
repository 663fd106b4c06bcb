//go:build long

package e2e

import (
	"errors"
	"flag"
	"fmt"
	"io"
	"net"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"vmctl/packaging/lab"
)

// TestNICFilters checks IP and MAC anti-spoofing filters, VLANs and overlay networks between guests
// on two hosts, also after a migration.
func TestNICFilters(t *testing.T) {
	s := cliLab{bareLab: newClusterLab(t)}
	nics := []string{"--nic", "bridge=br0,ip=10.77.0.60/30", "--nic", "bridge=br0,vlan=20", "--nic", "network=back"}
	one, two := s.newShellGuest(s.lab.A, "one", "10.77.0.61", nics...), s.newShellGuest(s.lab.B, "two", "10.77.0.62", nics...)
	for i, g := range []*lab.SerialShellGuest{one, two} {
		s.must(g.WaitForOutput(t.Context(), fmt.Sprintf("for n in 1 2; do ip link set eth$n up; ip addr add 10.$n.0.%d/24 dev eth$n; done", i+1), ""))
	}
	expectReachable := func(want bool, nic, from, to string) {
		t.Helper()
		arping := fmt.Sprintf("arping -q -c1 -w1 -I %s -s %s %s; echo $?", nic, from, to)
		if want {
			s.must(one.WaitForOutput(t.Context(), arping+"; ping -c1 -W2 -s 4000 -I "+from+" "+to+" >/dev/null; echo $?", "0 0"))
		} else if output, err := one.Run(t.Context(), arping); output != "1" {
			t.Errorf("%s: %q, %v", arping, output, err)
		}
	}
	expectReachable(true, "eth0", "10.77.0.61", lab.SwitchAddr)
	expectReachable(true, "eth1", "10.1.0.1", "10.1.0.2")
	expectReachable(true, "eth2", "10.2.0.1", "10.2.0.2")
	expectReachable(false, "eth1", "10.77.0.61", lab.SwitchAddr)
	expectReachable(false, "eth2", "10.77.0.61", s.lab.A.Addr)
	s.must(one.WaitForOutput(t.Context(), "ip addr add 10.77.0.70/24 dev eth0", ""))
	expectReachable(false, "eth0", "10.77.0.70", lab.SwitchAddr)
	s.vmctl("vm", "set", "one", "--nic", "bridge=br0", "--nic", "bridge=br0,vlan=21", "--nic", "network=back")
	expectReachable(true, "eth0", "10.77.0.70", lab.SwitchAddr)
	expectReachable(false, "eth1", "10.1.0.1", "10.1.0.2")
	s.must(one.WaitForOutput(t.Context(), "ip link set eth0 address 52:54:00:00:00:99", ""))
	expectReachable(false, "eth0", "10.77.0.61", lab.SwitchAddr)
	s.vmctl("vm", "set", "one", "--nic", "bridge=br0,filter=off", "--nic", "bridge=br0,vlan=20", "--nic", "network=back")
	expectReachable(true, "eth0", "10.77.0.61", lab.SwitchAddr)
	s.vmctl("migrate", "one")
	one.Host = s.lab.B
	expectReachable(true, "eth1", "10.1.0.1", "10.1.0.2")
	expectReachable(true, "eth2", "10.2.0.1", "10.2.0.2")
}

var quietMachine = flag.Bool("limits.quiet", false, "nothing else runs: a hog has to get nine tenths of its limits")

// TestResourceLimits checks that disk, network and CPU limits set on a running guest are enforced
// and do not affect another guest.
func TestResourceLimits(t *testing.T) {
	s := cliLab{bareLab: newPoweredOffLab(t)}
	s.host.ExposeCgroups = true
	s.must(s.host.PowerOn(t.Context()))
	hog := s.newShellGuest(s.host, "hog", "10.77.0.61", "--disk", "64M", "--nic", "bridge=br0")
	victim := s.newShellGuest(s.host, "victim", "10.77.0.62", "--disk", "64M")
	expectNearLimit := func(what string, got, limit float64) {
		t.Helper()
		if t.Logf("%s: %.2f of %.2f", what, got, limit); got > 1.1*limit || got <= 0 || *quietMachine && got < 0.9*limit {
			t.Errorf("%s is not within a tenth of the limit", what)
		}
	}
	rate := func(g *lab.SerialShellGuest, megabytes float64, command string) float64 {
		t.Helper()
		began := time.Now()
		s.must(g.WaitForOutput(t.Context(), command+" 2>/dev/null; echo $?", "0"))
		return megabytes / time.Since(began).Seconds()
	}
	const write = "dd if=/dev/zero of=/dev/vda bs=64k count=128 oflag=direct"
	s.vmctl("vm", "set", "hog", "--io-write", "2M", "--io-read", "4M", "--net-rate", "1M")
	expectNearLimit("writing, MiB/s", rate(hog, 8, write), 2)
	expectNearLimit("reading, MiB/s", rate(hog, 16, "dd of=/dev/null if=/dev/vda bs=64k count=256 iflag=direct"), 4)
	for i, direction := range []string{"sending", "receiving"} {
		transfer := []string{"dd if=/dev/zero bs=64k count=64 2>&-", "cat >/dev/null"}[i]
		s.must(hog.WaitForOutput(t.Context(), fmt.Sprintf("(nc -l -p 900%d -e sh -c '%s' &)", i, transfer), ""))
		var conn net.Conn
		s.must(lab.Eventually(t.Context(), time.Minute, func() error {
			return lab.RunInNetNamespace(s.lab.SwitchNetNamespace(), func() (err error) {
				conn, err = net.Dial("tcp", fmt.Sprint("10.77.0.61:900", i))
				return err
			})
		}))
		began := time.Now()
		sent, err := conn.Write(make([]byte, i*4<<20))
		s.must(errors.Join(err, conn.(*net.TCPConn).CloseWrite()))
		got, err := io.Copy(io.Discard, conn)
		s.must(errors.Join(err, conn.Close()))
		expectNearLimit(direction+", MiB/s", float64(sent+int(got))/(1<<20)/time.Since(began).Seconds(), 1)
	}
	s.must(hog.WaitForOutput(t.Context(), "(while :; do :; done &)", ""))
	s.vmctl("vm", "set", "hog", "--cpu-limit", "0.25", "--memory-max", "520M", "--net-rate", "0")
	expectNearLimit("processors", lab.MeasureCPUUsage(s.host.QEMUPID(t.Context(), hog.UUID), 3*time.Second), 0.25)
	if unlimited := rate(victim, 8, write); *quietMachine && unlimited < 8 {
		t.Errorf("the unlimited guest writes %.1f MiB/s", unlimited)
	}
	s.expectRefusal("would be killed", "vm", "set", "hog", "--memory-max", "128M")
	s.vmctl("vm", "kill", "hog")
}

// TestMemoryLimit checks that a guest that fills its RAM and the host's page cache stays within its
// memory limit and is not killed. The same workload without a limit must use more.
func TestMemoryLimit(t *testing.T) {
	const limit = 700 // MiB
	s := cliLab{bareLab: newPoweredOffLab(t)}
	s.host.ExposeCgroups = true
	s.must(s.host.PowerOn(t.Context()))
	measureMemory := func(name, address string, flags ...string) float64 {
		return s.fillPageCache(s.newShellGuest(s.host, name, address, append(flags, "--disk", "1G")...))
	}
	if hog := measureMemory("hog", "10.77.0.61", "--memory-max", fmt.Sprint(limit, "M")); hog > 1.1*limit || *quietMachine && hog < 0.9*limit {
		t.Errorf("the memory usage is not within a tenth of %d", limit)
	}
	if unlimited := measureMemory("free", "10.77.0.62"); *quietMachine && unlimited < 1.2*limit {
		t.Error("the workload uses no more memory without a limit")
	}
	s.vmctl("vm", "kill", "hog")
}

// TestMemoryLimitCountsRAMThatHasArrived has the agent write a guest's RAM, as it also does in a migration or a failover.
func TestMemoryLimitCountsRAMThatHasArrived(t *testing.T) {
	const limit = 600 // MiB
	s := cliLab{bareLab: newPoweredOffLab(t)}
	s.host.ExposeCgroups = true
	s.must(s.host.PowerOn(t.Context()))
	g := s.newShellGuest(s.host, "hog", "10.77.0.61", "--disk", "1G", "--memory-max", fmt.Sprint(limit, "M"))
	s.must(g.WaitForOutput(t.Context(), "head -c 25165824 /dev/urandom >/fill; rm /fill; echo $?", "0"))
	s.vmctl("snapshot", "create", "hog", "full")
	s.vmctl("snapshot", "restore", "hog", "full", "--discard-current")

	if s.fillPageCache(g) > 1.05*limit { // QEMU shares its libraries with other cgroups
		t.Errorf("the memory usage is above %d", limit)
	}
	s.vmctl("vm", "kill", "hog")
}

// fillPageCache writes much to a guest's disk, and returns how many MiB of the host's memory the guest takes then.
func (s cliLab) fillPageCache(g *lab.SerialShellGuest) float64 {
	const written = 880 // MiB
	fill := fmt.Sprintf("head -c 8388608 /dev/urandom >/r; for i in $(seq %d); do dd if=/r of=/dev/vda bs=8M seek=$i 2>&-; done; sync; echo $?", written/8)
	s.must(g.WaitForOutput(s.t.Context(), fill, "0"))
	used, err := lab.ResidentAndCachedBytes(s.host.QEMUPID(s.t.Context(), g.UUID), filepath.Join(s.host.StateDir(), "guests", g.UUID, "disks", "disk0.raw"))
	s.must(err)
	s.t.Logf("%s takes %d MiB", g.Name, used>>20)
	return float64(used >> 20)
}

// TestBackingFileAccess checks that a user-supplied disk can use its backing file, even when
// hot-plugged. It also forges a qcow2 header, as a compromised QEMU could, to name another guest's
// disk as the backing file. The agent runs as root and must refuse to follow that reference.
func TestBackingFileAccess(t *testing.T) {
	s := cliLab{bareLab: newPoweredOffLab(t)}
	s.must(s.host.PowerOn(t.Context()))
	s.sh("qemu-img create -q -f qcow2 base 1M; qemu-img create -q -f qcow2 -b base -F qcow2 over; chmod 400 base; chmod 600 over")
	s.vmctl("vm", "create", "one", "--memory", "32M", "--disk", "1M", "--start")
	s.vmctl("vm", "disk", "add", "one", "format=qcow2,path="+s.dir+"/over")
	s.vmctl("vm", "create", "two", "--memory", "32M", "--disk", "1M,format=qcow2")
	disks := s.host.StateDir() + "/guests/*/disks/disk0"
	s.sh("qemu-img rebase -u -F raw -b " + disks + ".raw " + disks + ".qcow2")
	const refusal = "refers to a file that the guest may not access"
	s.expectRefusal(refusal, "export", "two", s.dir+"/two.vmctl")
	s.expectRefusal(refusal, "vm", "disk", "move", "two", "disk0", s.dir, "--format", "raw")
	s.expectRefusal(refusal, "vm", "disk", "resize", "two", "disk0", "2M")
}

// TestDiskRelocationPreservesLimits checks that I/O limits still apply after virtio and SATA disks
// have been relocated twice.
func TestDiskRelocationPreservesLimits(t *testing.T) {
	s := cliLab{bareLab: newPoweredOffLab(t)}
	s.must(s.host.PowerOn(t.Context()))
	g := s.newShellGuest(s.host, "hog", "10.77.0.61", "--disk", "8M", "--disk", "1M,bus=sata", "--io-write", "1M")
	s.sh("mkdir here there")
	for _, dir := range []string{"/here", "/there"} {
		s.vmctl("vm", "disk", "move", "hog", "disk0", s.dir+dir)
		s.vmctl("vm", "disk", "move", "hog", "disk1", s.dir+dir)
	}
	s.sh("rmdir here")
	began := time.Now()
	s.must(g.WaitForOutput(t.Context(), "dd if=/dev/zero of=/dev/vda bs=64k count=48 oflag=direct 2>&-; echo $?", "0"))
	if took := time.Since(began); took < 2500*time.Millisecond {
		t.Errorf("the guest wrote 3 MiB in %v", took)
	}
}

// TestCompromisedQEMU runs a probe in place of QEMU, and checks that the sandbox lets it reach only
// its own disk and backing file.
func TestCompromisedQEMU(t *testing.T) {
	s := cliLab{bareLab: newPoweredOffLab(t)}
	h := s.host
	s.sh("chmod 666 disk.raw; chmod 755 . ..; qemu-img create -q -f qcow2 base 1M; qemu-img create -q -f qcow2 -b base -F qcow2 own; chmod 400 base; chmod 600 own")
	s.must(h.InstallScript("qemu-system-x86_64", fmt.Sprintf(`case "$*" in *guest=taken,*)
		try() { ! (eval "$2") >/dev/null 2>&1 || reached="$reached $1"; }
		cd %[1]s/r/g/*
		try its-disk ': <>%[2]s/own'
		try its-base ': <%[2]s/base'
		try writing-its-base ': <>%[2]s/base'
		try root '[ $UID = 0 ]'
		try a-lent-disk ': <%[2]s/disk.raw'
		try a-disk ': <%[3]s/guests/*/disks/disk1.raw'
		try the-store ': <%[3]s/vmctl.db'
		try the-socket '[ -e %[4]s ]'
		try its-guard 'kill -0 $PPID || rm -f guard.json || [ -w guard.sock ]'
		try links 'ln -s qmp.sock link'
		try processes '[ -e /proc/self ]'
		try the-network ': >/dev/udp/%[5]s/9'
		echo "reaches$reached."; exit 1; esac; exec %[6]s "$@"`, h.Dir(), s.dir, h.StateDir(), h.APISocket(), h.Addr, h.DefaultQEMUPath())))
	s.must(h.PowerOn(t.Context()))
	s.vmctl("vm", "create", "other", "--memory", "32M", "--disk", "format=raw,path="+s.dir+"/disk.raw", "--disk", "1M", "--start")
	s.expectRefusal("reaches its-disk its-base.", "vm", "create", "taken", "--memory", "32M", "--disk", "format=qcow2,path="+s.dir+"/own", "--start")
	if events := s.vmctl("events"); strings.Contains(events, "not-jailed") {
		t.Error(events)
	}
}
