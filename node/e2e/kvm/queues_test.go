//go:build long

package kvm

import (
	"bufio"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"time"

	"golang.org/x/sys/unix"

	"vmctl/node/api"
	"vmctl/packaging/lab"
)

func (p *pair) vmctl(args ...string) string {
	p.Helper()
	out, err := p.owner.RunVmctl(p.Context(), args...)
	p.must(err)
	return out
}

func (p *pair) awaitBuffering(want bool) {
	p.Helper()
	_, err := p.owner.WaitForGuestState(p.Context(), waitTimeout, func(v api.VM) error {
		if buffered := v.Protection.Output != nil; buffered != want {
			return fmt.Errorf("its output is buffered: %t", buffered)
		}
		return nil
	})
	p.must(err)
}

// dialGuest opens one TCP connection to the guest, and returns a function that downloads over it.
// The download is large enough for segmentation offload.
func (p *pair) dialGuest() (download func()) {
	const size = 100_000
	var conn net.Conn
	p.must(lab.RunInNetNamespace(p.SwitchNetNamespace(), func() (err error) {
		conn, err = net.DialTimeout("tcp", lab.GuestAddr+":80", waitTimeout)
		return err
	}))
	p.Cleanup(func() { _ = conn.Close() })
	reader := bufio.NewReader(conn)
	return func() {
		p.Helper()
		p.must(conn.SetDeadline(time.Now().Add(waitTimeout)))
		_, err := fmt.Fprintf(conn, "GET /bytes?n=%d HTTP/1.1\r\nHost: guest\r\n\r\n", size)
		p.must(err)
		response, err := http.ReadResponse(reader, nil)
		p.must(err)
		defer response.Body.Close()
		if n, err := io.Copy(io.Discard, response.Body); err != nil || n != size {
			p.Fatalf("%d of %d bytes arrived: %v", n, size, err)
		}
	}
}

// checkFTWithVhost measures a guest whose frames vhost-net sends, switches it to ft, fails it over
// and switches it back. One TCP connection must last through all of that.
func (p *pair) checkFTWithVhost() {
	p.awaitCPUReports()
	p.create("--cpus", "2", "--queues", "2", "--append", kernelArgs)
	pid := p.owner.ActiveQEMUPID(p.Context(), p.vm.UUID)
	if fds, _ := filepath.Glob(fmt.Sprintf("/proc/%d/fd/*", pid)); !slices.ContainsFunc(fds, func(fd string) bool { // the pattern is valid
		target, _ := os.Readlink(fd) // QEMU may have closed it
		return strings.HasSuffix(target, "/dev/vhost-net")
	}) {
		p.Fatal("QEMU does not use vhost-net")
	}
	download := p.dialGuest()
	download()
	report := p.vmctl("ft", "measure", lab.GuestName, "--duration", "12s")
	if p.Logf("%s", report); strings.Contains(report, "sent nothing") {
		p.Error("the measurement saw none of the guest's frames")
	}
	download()

	p.vmctl("vm", "set", lab.GuestName, "--protection", "ft", "--latency", "500ms")
	p.awaitBuffering(true)
	download()
	if now := p.owner.ActiveQEMUPID(p.Context(), p.vm.UUID); now != pid {
		p.Errorf("QEMU's PID changed from %d to %d", pid, now)
	}
	p.failOver("resumed here")
	runPeriods := p.recorder.GuestRunPeriods()
	if turn := runPeriods[len(runPeriods)-2:]; turn[1].FirstStep <= turn[0].LastStep {
		p.Errorf("the guest rolled back past output that it had sent: %+v", turn)
	}
	download()
	p.awaitBuffering(true)
	download()

	p.vmctl("vm", "set", lab.GuestName, "--protection", "resume")
	p.awaitBuffering(false)
	download()
	p.removeGuest()
}

// The request numbers of KVM_IRQFD, KVM_IOEVENTFD and KVM_SET_CLOCK.
const kvmIRQFD, kvmIOEventFD, kvmSetClock = 0x4020ae76, 0x4040ae79, 0x4030ae7b

type ioctlCounts struct{ irqfd, ioeventfd int }

// checkCheckpointIoctls bounds the ioctls that wait for the host's kernel in each checkpoint of a
// guest with two vCPUs, one disk and one NIC. docs/design/qemu.md has the counts.
func (p *pair) checkCheckpointIoctls() {
	p.awaitCPUReports()
	var excess []error
	for _, guest := range []struct {
		flags string
		limit ioctlCounts
	}{
		{"--protection resume", ioctlCounts{6, 12}},
		{"--protection resume --queues 4", ioctlCounts{20, 48}},
		{"--protection ft --latency 500ms", ioctlCounts{0, 0}},
		{"--protection ft --latency 500ms --queues 4 --vhost", ioctlCounts{0, 18}},
	} {
		p.create(append(strings.Fields(guest.flags), "--cpus", "2", "--append", kernelArgs)...)
		got := p.countCheckpointIoctls()
		text := fmt.Sprintf("%s: %d KVM_IRQFD and %d KVM_IOEVENTFD", guest.flags, got.irqfd, got.ioeventfd)
		p.Logf("%s", text)
		if got.irqfd > guest.limit.irqfd || got.ioeventfd > guest.limit.ioeventfd || (got == ioctlCounts{}) != (guest.limit == ioctlCounts{}) {
			excess = append(excess, fmt.Errorf("%s; want at most %+v, and some if that allows any", text, guest.limit))
		}
		p.removeGuest()
	}
	p.must(errors.Join(excess...))
}

// countCheckpointIoctls traces QEMU's main thread over a few checkpoints, and returns the highest
// counts of one. QEMU sets the guest's clock once in each, which tells them apart.
func (p *pair) countCheckpointIoctls() (most ioctlCounts) {
	const tracefs, event = "/sys/kernel/tracing", "events/syscalls/sys_enter_ioctl/"
	p.must(unix.Mount("tracefs", tracefs, "tracefs", 0, ""))
	defer func() { p.must(unix.Unmount(tracefs, unix.MNT_DETACH)) }()
	set := func(file, value string) { p.must(os.WriteFile(filepath.Join(tracefs, file), []byte(value), 0)) }
	pid := p.owner.ActiveQEMUPID(p.Context(), p.vm.UUID)
	set("trace", "")
	set(event+"filter", fmt.Sprintf("common_pid == %d && (cmd == %d || cmd == %d || cmd == %d)", pid, kvmIRQFD, kvmIOEventFD, kvmSetClock))
	set(event+"enable", "1")
	p.afterCheckpoints(p.awaitSynced(), 3)
	set(event+"enable", "0")
	trace, err := os.ReadFile(filepath.Join(tracefs, "trace"))
	p.must(err)
	call := func(request int) string { return fmt.Sprintf("cmd: %x,", request) }
	cycles := strings.Split(strings.ReplaceAll(string(trace), "cmd: 0x", "cmd: "), call(kvmSetClock))
	if len(cycles) < 3 {
		p.Fatalf("no whole checkpoint was traced:\n%s", lab.LastLines(trace, 60))
	}
	for _, cycle := range cycles[1 : len(cycles)-1] {
		most = ioctlCounts{max(most.irqfd, strings.Count(cycle, call(kvmIRQFD))), max(most.ioeventfd, strings.Count(cycle, call(kvmIOEventFD)))}
	}
	return most
}
