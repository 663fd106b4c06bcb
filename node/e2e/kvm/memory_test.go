//go:build long

package kvm

import (
	"encoding/json"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"time"
	"unsafe"

	"golang.org/x/sys/unix"

	"vmctl/node/api"
	"vmctl/node/e2e/lab"
)

// readCounter returns the number that follows key in a kernel statistics file.
func (p *pair) counter(path, word string) (n int64) {
	p.Helper()
	text, err := os.ReadFile(path)
	p.must(err)
	_, rest, _ := strings.Cut(string(text), word)
	_, err = fmt.Sscan(rest, &n)
	p.must(err)
	return n
}

// afterCheckpoints waits until the guest is n checkpoints past from, and returns its state.
func (p *pair) afterCheckpoints(from api.VM, n uint64) api.VM {
	p.Helper()
	v, err := p.owner.WaitState(p.Context(), patience, func(v api.VM) error {
		if v.Checkpoint == nil || v.Checkpoint.Sequence < from.Checkpoint.Sequence+n {
			return fmt.Errorf("there are no %d checkpoints yet", n)
		}
		return nil
	})
	p.must(err)
	return v
}

// checkSwap makes the kernel swap out the guest's RAM between checkpoints, including dirty pages,
// and checks that dirty page tracking misses nothing.
func (p *pair) swapped() {
	pid := p.owner.QEMU(p.Context(), p.vm.UUID)
	maps, err := os.ReadFile(fmt.Sprintf("/proc/%d/maps", pid))
	p.must(err)
	var ram [][2]uintptr
	for line := range strings.Lines(string(maps)) {
		var from, to uintptr
		if _, err := fmt.Sscanf(line, "%x-%x", &from, &to); err == nil && strings.Contains(line, ".ram") {
			ram = append(ram, [2]uintptr{from, to - from})
		}
	}
	process, err := unix.PidfdOpen(pid, 0)
	p.must(err)
	defer unix.Close(process)
	before, v := p.counter("/proc/vmstat", "pswpout"), p.synced()
	for range 4 {
		if _, _, errno := unix.Syscall6(unix.SYS_PROCESS_MADVISE, uintptr(process), uintptr(unsafe.Pointer(&ram[0])), uintptr(len(ram)), unix.MADV_PAGEOUT, 0, 0); errno != 0 {
			p.Fatal("page out the guest's RAM:", errno)
		}
		_, err := p.WaitAnswer(p.Context(), patience)
		p.must(err)
		v = p.afterCheckpoints(v, 1)
	}
	pages := p.counter("/proc/vmstat", "pswpout") - before
	if p.Logf("%d pages were swapped out", pages); pages < 256 {
		p.Error("that is too few to show anything")
	}
	p.tracked()
}

// checkReadOnlyGuest runs the boot sector files/reader.S, which only reads its memory. Checkpoints
// must not make KVM drop the mappings of that memory, and the guest's SynIC page must survive a
// failover, a snapshot restore and a post-copy migration.
func (p *pair) reader() {
	const name = "reader"
	p.awaitCPUReports()
	out, err := p.owner.CLI(p.Context(), "--output", "json", "vm", "create", name, "--os", "windows", "--firmware", "bios", "--cpus", "1", "--memory", "64M",
		"--display", "none", "--tablet=false", "--disk", "image=/inner/reader.raw", "--protection", "resume", "--interval", "1", "--start")
	p.must(err)
	p.must(json.Unmarshal([]byte(out), &p.vm))
	cli := func(args ...string) {
		p.Helper()
		_, err := p.owner.CLI(p.Context(), args...)
		p.must(err)
	}
	serial := func(h *lab.Host) string {
		p.Helper()
		output, err := os.ReadFile(filepath.Join(h.StateDir(), "guests", p.vm.UUID, "serial.log"))
		if !errors.Is(err, os.ErrNotExist) { // the peer has no log until its first QEMU starts
			p.must(err)
		}
		return string(output)
	}
	// expectCounting waits until the guest has counted further, and checks that its SynIC page is
	// intact and that it has not rebooted.
	counts := func(after string) {
		p.Helper()
		had := len(serial(p.owner))
		p.must(lab.Eventually(p.Context(), patience, func() error {
			if now := serial(p.owner); len(now) < had+2 && !strings.Contains(now, "X") {
				return fmt.Errorf("after %s the guest does not count", after)
			}
			return nil
		}))
		if all := strings.ReplaceAll(serial(p.A)+serial(p.B), ".", ""); all != "B" && all != "" {
			p.Fatalf("after %s the guest has sent %q", after, all)
		}
	}
	state := func(holds func(api.VM) error) (v api.VM) {
		p.Helper()
		p.must(lab.Eventually(p.Context(), patience, func() (err error) {
			if v, err = p.owner.API().VM(p.Context(), name); err == nil {
				err = holds(v)
			}
			return err
		}))
		return v
	}
	protected := func() api.VM {
		p.Helper()
		since := lab.SyncedSince(time.Now())
		return state(func(v api.VM) error { return errors.Join(since(v), lab.Covered(v)) })
	}
	counts("its boot")
	later := func(from api.VM, n uint64) api.VM {
		return state(func(v api.VM) error {
			if v.Checkpoint.Sequence < from.Checkpoint.Sequence+n {
				return errors.New("too few checkpoints yet")
			}
			return nil
		})
	}
	first := later(protected(), 2)
	const faultsFile = "/sys/kernel/debug/kvm/pf_taken"
	before := p.counter(faultsFile, "")
	last := later(first, 8)
	faults := float64(p.counter(faultsFile, "")-before) / float64(last.Checkpoint.Sequence-first.Checkpoint.Sequence)
	if p.Logf("%s: %.1f page faults of KVM for each checkpoint, and %d before", last.Protection.DirtyTracking, faults, before); faults > 100 || before == 0 {
		p.Error("checkpoints make KVM drop the mappings of memory that the guest only reads")
	}

	p.must(p.owner.PowerCut(p.Context()))
	p.owner, p.other = p.other, p.owner
	counts("a failover")
	p.must(p.other.PowerOn(p.Context()))
	protected()
	cli("snapshot", "create", name, "counting")
	cli("snapshot", "restore", name, "counting", "--discard-current")
	counts("a restore")
	cli("vm", "set", name, "--protection", "none")
	cli("migrate", name, "--mode", "postcopy")
	p.owner, p.other = p.other, p.owner
	counts("a post-copy migration")
	cli("vm", "rm", name, "--force")
}
