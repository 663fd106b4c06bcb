//go:build long

package vm

import (
	"context"
	"crypto/sha256"
	"fmt"
	"os"
	"strconv"
	"strings"
	"testing"
	"time"

	"vmctl/vm/specs"
)

// idleObservation is how long a test watches a QEMU that must not execute.
const idleObservation = time.Second

// hmp runs a command of QEMU's human monitor.
func (p *qemuProcess) hmp(command string) (text string) {
	p.t.Helper()
	if err := p.qmp.Execute(context.Background(), "human-monitor-command", map[string]string{"command-line": command}, &text); err != nil {
		p.t.Fatalf("%s: %v", command, err)
	}
	return text
}

// translatedBlocks returns the number of guest code blocks that TCG has translated. TCG translates
// before it executes, so zero proves that no instruction has run.
func (p *qemuProcess) translatedBlocks() uint64 {
	p.t.Helper()
	for line := range strings.Lines(p.hmp("info jit")) {
		if rest, found := strings.CutPrefix(line, "TB count"); found {
			count, err := strconv.ParseUint(strings.Fields(rest)[0], 10, 64)
			if err != nil {
				p.t.Fatal(err)
			}
			return count
		}
	}
	p.t.Fatalf("no translated block count in: %s", p.hmp("info jit"))
	return 0
}

// vcpuTime returns the CPU time used by the vCPU threads.
func (p *qemuProcess) vcpuTime() (used time.Duration) {
	p.t.Helper()
	var cpus []struct {
		Thread int `json:"thread-id"`
	}
	if err := p.qmp.Execute(context.Background(), "query-cpus-fast", nil, &cpus); err != nil {
		p.t.Fatal(err)
	}
	for _, cpu := range cpus {
		stat, err := os.ReadFile(fmt.Sprintf("/proc/%d/task/%d/schedstat", p.cmd.Process.Pid, cpu.Thread)) // run time in ns, wait time in ns, time slices
		if err != nil {
			p.t.Fatal(err)
		}
		ns, err := strconv.ParseInt(strings.Fields(string(stat))[0], 10, 64)
		if err != nil {
			p.t.Fatal(err)
		}
		used += time.Duration(ns)
	}
	return used
}

// executionEvidence holds the values that executing guest code would change.
type executionEvidence struct {
	state, registers string
	blocks           uint64
	ram              [sha256.Size]byte
	serial           string
}

func (p *qemuProcess) evidence() executionEvidence {
	p.t.Helper()
	ram, err := os.ReadFile(p.layout.RAMPath())
	if err != nil {
		p.t.Fatal(err)
	}
	return executionEvidence{p.state(), p.hmp("info registers -a"), p.translatedBlocks(), sha256.Sum256(ram), strings.Join(serialLines(p.t, p.layout), "\n")}
}

// TestQEMUWaitsWithoutExecuting checks that a standby QEMU executes no guest code, before or after
// loading the state, until it is resumed. Its vCPU threads do use CPU time for startup and loading,
// so CPU time alone is no evidence of execution.
func TestQEMUWaitsWithoutExecuting(t *testing.T) {
	t.Parallel()
	h := realHost(t)
	s := specs.Spec{Name: "count", Memory: 32 * specs.MiB, CPUs: 2, Disks: []specs.Disk{{}}}.WithDefaults(h)
	here, there := testLayout(t, s.UUID), testLayout(t, s.UUID)
	putDisk(t, here, s.Disks[0])
	putRAM(t, here, s.Memory)
	source := launch(t, Cmdline(s, here, h, StartOptions{}), here)
	awaitCount(t, here, 5)
	source.execute("stop", nil)
	blob, savedRegisters := source.saveState(), source.hmp("info registers -a")
	source.execute("quit", nil)
	<-source.done
	mustRun(t, "cp", "--sparse=always", here.RAMPath(), there.RAMPath())
	mustRun(t, "cp", here.DiskFile(s.Disks[0], false).Path, there.DiskFile(s.Disks[0], true).Path)

	ram, err := os.ReadFile(here.RAMPath())
	if err != nil {
		t.Fatal(err)
	}
	sum := sha256.Sum256(ram)

	target := launch(t, Cmdline(s, there, h, StartOptions{Incoming: true, UseReplicaDisks: true}), there)
	t.Logf("vCPU time at startup: %v", target.vcpuTime())
	assertNoExecution(t, target, "inmigrate", func(f executionEvidence) {
		if f.blocks != 0 || f.ram != sum || strings.Count(f.registers, "EIP=0000fff0") != s.CPUs || strings.Count(f.registers, "CS =f000 ffff0000") != s.CPUs {
			t.Errorf("the guest is not at the reset vector: %d blocks translated, %s", f.blocks, f.registers)
		}
	})
	before := target.vcpuTime()
	target.loadState(blob)
	t.Logf("vCPU time while loading the state: %v", target.vcpuTime()-before)
	assertNoExecution(t, target, "paused", func(f executionEvidence) {
		if f.blocks != 0 || f.ram != sum || f.registers != savedRegisters {
			t.Errorf("the guest is not in its saved state: %d blocks translated, %s, saved %s", f.blocks, f.registers, savedRegisters)
		}
	})
	// As a control, the same evidence must change once the guest runs.
	loaded, count := target.evidence(), lastCount(t, there)
	before = target.vcpuTime()
	target.execute("cont", nil)
	awaitCount(t, there, count+1)
	t.Logf("vCPU time after resuming: %v", target.vcpuTime()-before)
	target.execute("stop", nil)
	if now := target.evidence(); now.blocks == 0 || now.registers == loaded.registers || now.ram == loaded.ram || now.serial == loaded.serial {
		t.Errorf("no evidence of execution after cont: %+v", now)
	}
}

// assertNoExecution watches QEMU for idleObservation and fails the test if any guest code runs.
func assertNoExecution(t *testing.T, p *qemuProcess, state string, check func(executionEvidence)) {
	t.Helper()
	first, used := p.evidence(), p.vcpuTime()
	check(first)
	if first.state != state {
		t.Errorf("the state is %s, want %s", first.state, state)
	}
	for range 10 {
		time.Sleep(idleObservation / 10)
		if now := p.evidence(); now != first {
			t.Errorf("the guest changed in state %s: %+v, initially %+v", state, now, first)
		}
	}
	t.Logf("vCPU time in state %s over %v: %v", state, idleObservation, p.vcpuTime()-used)
}

// TestMixedVersions checks that states load in both directions between this host's QEMU and a newer
// one, as during a rolling upgrade. VMCTL_NEWER_QEMU names the newer executable (`make
// newer-qemu`).
func TestMixedVersions(t *testing.T) {
	older := newCompatEnv(t)
	newer := older
	if newer.Host.QEMU = os.Getenv("VMCTL_NEWER_QEMU"); newer.Host.QEMU == "" {
		t.Fatal("VMCTL_NEWER_QEMU is not set")
	}
	for name, change := range map[string]func(*specs.Spec){
		"two CPUs, two NICs": func(*specs.Spec) {},
		"one CPU":            func(s *specs.Spec) { s.CPUs = 1 },
		"a screen":           func(s *specs.Spec) { s.Display = specs.DisplayVNC },
		"a user network":     func(s *specs.Spec) { s.NICs = []specs.NIC{{Type: specs.NICUser, MAC: s.NICs[0].MAC}} },
	} {
		s := compatTestSpec(older)
		change(&s)
		for direction, hosts := range map[string][2]QEMUCompatCheckEnv{"to the newer": {older, newer}, "to the older": {newer, older}} {
			state, err := SaveCrossHostCompatState(t.Context(), hosts[0], specs.HardwareOnlySpec(s))
			if err == nil {
				err = LoadCrossHostCompatState(t.Context(), hosts[1], specs.HardwareOnlySpec(s), state)
			}
			if err != nil {
				t.Errorf("%s, %s: %v", name, direction, err)
			}
		}
	}
}
