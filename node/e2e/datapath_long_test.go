//go:build long

package e2e

import (
	"errors"
	"fmt"
	"os/exec"
	"regexp"
	"strings"
	"testing"
	"time"

	"vmctl/node/api"
	"vmctl/packaging/lab"
)

// TestMultiqueue takes a guest with two queues per device through hot-plug, a snapshot, a migration
// and a failover. If the kernel lacks vhost-net, QEMU forwards the packets.
func TestMultiqueue(t *testing.T) {
	t.Run("resume", func(t *testing.T) { checkMultiqueue(t, "resume", "resume") })
	t.Run("from none to ft", func(t *testing.T) { checkMultiqueue(t, "none", "ft") })
}

func checkMultiqueue(t *testing.T, firstLevel, level string) {
	s, name := cliLab{bareLab: newClusterLab(t)}, lab.GuestName
	a, b := s.lab.A, s.lab.B
	g := s.newShellGuest(a, name, lab.GuestAddr, "--disk", "1M", "--nic", "bridge=br0", "--cpus", "2", "--queues", "2", "--vhost", "--protection", firstLevel)
	expect := func(command, want string) { t.Helper(); s.must(g.WaitForOutput(t.Context(), command, want)) }
	const queues = "ls -d /sys/block/vd*/mq/* /sys/class/net/eth*/queues/tx-* | wc -l"
	ping := "; ping -c1 -W2 " + lab.SwitchAddr + " >/dev/null; echo $?"
	expect(queues+ping+"; grep -c avx2 /proc/cpuinfo", "4 0 2")
	expectDiverted := func(nics int) {
		t.Helper()
		if level != "ft" {
			nics = 0
		}
		s.must(lab.Eventually(t.Context(), time.Minute, func() error { return checkSideTaps(s.host, nics) }))
	}
	s.vmctl("vm", "set", name, "--protection", level, "--latency", "200ms")
	s.vmctl("vm", "disk", "add", name, "8M,name=more")
	s.vmctl("vm", "nic", "add", name, "bridge=br0")
	expect("echo kept >/dev/vdb; sync; ip link set eth1 up; "+queues, "8")
	expectDiverted(2)
	s.expectRefusal("only while it is stopped", "vm", "set", name, "--queues", "1")
	s.waitState(lab.ReplicaSyncedSince(time.Now()))
	s.vmctl("snapshot", "create", name, "both")
	s.vmctl("snapshot", "restore", name, "both", "--discard-current")
	expectDiverted(2)
	expect(queues+ping, "8 0")
	s.vmctl("migrate", name)
	s.host, g.Host = b, b
	since := lab.ReplicaSyncedSince(time.Now())
	s.waitState(func(v api.VM) error { return errors.Join(since(v), lab.StandbyQEMUReady(v)) })
	expectDiverted(2)
	s.must(checkSideTaps(a, 0))
	s.must(b.PowerCut(t.Context()))
	s.host, g.Host = a, a
	s.waitState(lab.GuestInState("running"))
	expect("head -n1 /dev/vdb; "+queues+ping, "kept 8 0")

	s.must(b.PowerOn(t.Context()))
	s.waitState(lab.ReplicaSyncedSince(time.Now()))
	s.vmctl("vm", "nic", "rm", name, "1")
	expectDiverted(1)
	expect(queues+ping, "6 0")
	s.vmctl("vm", "kill", name)
	expectDiverted(0)
}

// checkSideTaps fails unless the host diverts the frames of so many NICs to a reader.
func checkSideTaps(h *lab.Host, want int) error {
	out, err := exec.Command("ip", "-n", h.NetNamespace(), "-brief", "link").Output()
	taps := regexp.MustCompile(`(?m)^vmb.*`).FindAllString(string(out), -1)
	if err == nil && (len(taps) != want || strings.Contains(strings.Join(taps, " "), "NO-CARRIER")) {
		err = fmt.Errorf("%s has the side taps %q, want %d that are open", h.Name, taps, want)
	}
	return err
}

// TestFTForVhostGuestOfTheRelease gives ft to a running guest with vhost-net and two queues that the
// release has started. Its clients must never see it go back, and keep their connections.
func TestFTForVhostGuestOfTheRelease(t *testing.T) {
	old := buildLatestRelease(t)
	b := disposableTestbed(t, &labKind{
		flags:     []string{"--protection", "resume", "--cpus", "2", "--queues", "2", "--vhost"},
		prepare:   func(l *lab.Lab) error { l.A.SetAgentBinary(old); l.B.SetAgentBinary(old); return nil },
		configure: func(b *testbed) { b.cli(b.A, "ha timing 6s") },
	})
	const setFT = "vm set " + lab.GuestName + " --protection ft"
	pid := b.waitSynced(b.A).PID
	b.upgrade(b.A)
	b.waitSynced(b.A)
	clients := b.startTraffic()
	defer clients.stop()
	expectServed := func(after string) {
		t.Helper()
		responses, fetched := clients.responses.Load(), clients.fetched.Load()
		b.must(lab.Eventually(t.Context(), time.Minute, func() error {
			if err := clients.waitForError(time.Millisecond); err != nil {
				t.Fatalf("after %s: %v", after, err)
			}
			if clients.responses.Load() < responses+2 || clients.fetched.Load() == fetched {
				return fmt.Errorf("after %s, the clients get no replies", after)
			}
			return nil
		}))
	}
	if out, err := b.A.RunVmctl(t.Context(), "ft", "measure", lab.GuestName, "--duration", "8s"); err != nil || strings.Contains(out, "sent nothing") {
		t.Fatalf("%v: %s", err, out)
	}
	expectServed("the measurement")

	b.upgrade(b.B)
	b.must(lab.Eventually(t.Context(), time.Minute, func() error { // until the owner has heard of the upgrade
		_, err := b.A.RunVmctl(t.Context(), strings.Fields(setFT)...)
		return err
	}))
	b.waitForBuffering()
	b.cli(b.A, "vm set "+lab.GuestName+" --net-rate 50M")
	expectServed("the switch")
	if now := b.waitSynced(b.A).PID; now != pid {
		t.Errorf("QEMU's PID changed from %d to %d", pid, now)
	}

	b.killAgent(b.A)
	time.Sleep(500 * time.Millisecond) // for the last released records to arrive
	records := b.recorder.GuestDatagramCount()
	time.Sleep(time.Second)
	if leaked := b.recorder.GuestDatagramCount() - records; leaked != 0 {
		t.Errorf("%d records left while no agent ran", leaked)
	}
	b.must(b.A.StartAgent(t.Context()))
	b.waitForBuffering()
	expectServed("a restart of the agent")

	if last, resumed := b.failOverWith(hostFaults[0]); resumed.FirstStep <= last {
		t.Errorf("the guest resumed at %d, but %d had been received", resumed.FirstStep, last)
	}
	expectServed("a power cut")
	b.waitForBuffering()
	b.cli(b.A, "vm set "+lab.GuestName+" --protection resume")
	expectServed("the switch back")
	b.must(lab.Eventually(t.Context(), time.Minute, func() error { return checkSideTaps(b.A, 1) })) // resume is durable
	b.cli(b.A, "vm set "+lab.GuestName+" --durable=false")
	b.must(lab.Eventually(t.Context(), time.Minute, func() error { return checkSideTaps(b.A, 0) }))
	expectServed("the end of durability")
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
