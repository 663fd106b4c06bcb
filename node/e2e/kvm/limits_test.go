//go:build long

package kvm

import (
	"fmt"
	"path/filepath"
	"time"

	"vmctl/packaging/lab"
	"vmctl/vm"
	"vmctl/vm/guard"
	"vmctl/vm/memory"
)

const memoryMax = 300 << 20

func (p *pair) checkLimits() {
	ctx := p.Context()
	p.owner.ExposeCgroups = true
	p.must(p.owner.KillAgent())
	p.must(p.owner.StartAgent(ctx))
	g, err := lab.StartSerialShellGuest(ctx, p.owner, "hog", lab.GuestAddr, guestFiles, "--max-cpus", "2", "--memory-max", fmt.Sprint(memoryMax>>20, "M"))
	p.must(err)
	set := func(flags ...string) {
		_, err := p.owner.RunVmctl(ctx, append([]string{"vm", "set", "hog"}, flags...)...)
		p.must(err)
	}
	set("--cpus", "2")
	p.must(g.WaitForOutput(ctx, "echo 1 >/sys/devices/system/cpu/cpu1/online; nproc", "2"))
	set("--cpus", "1")
	p.must(g.WaitForOutput(ctx, "nproc; (while :; do :; done &)", "1"))
	set("--cpu-limit", "0.3")
	pid := p.owner.QEMUPID(ctx, g.UUID)
	busy := lab.MeasureCPUUsage(pid, 5*time.Second)
	p.Logf("it takes %.3f of 0.3 processors", busy)
	if busy > 0.33 || busy < 0.1 {
		p.Error("that is not its limit")
	}
	p.checkMemoryLimit(pid, g.UUID)
	if guard.JailUIDOfProcess(pid) == 0 {
		p.Error("its QEMU has no jail")
	}
}

// checkMemoryLimit checks that the cgroup's limit and the RAM that is charged elsewhere add up to --memory-max.
// Without systemd, QEMU writes some of its RAM before it has a cgroup of its own.
func (p *pair) checkMemoryLimit(pid int, uuid string) {
	const batching = 1 << 20 // the kernel updates memory.stat in batches
	group := fmt.Sprintf("/sys/fs/cgroup/vmctl-guest-%d", pid)
	limit := p.readCounter(filepath.Join(group, "memory.max"), "")
	charged := p.readCounter(filepath.Join(group, "memory.stat"), "\nshmem ")
	allocated, err := memory.AllocatedBytes(vm.NewLayout("", "", p.owner.GuestRAMDir(), uuid).RAMPath())
	p.must(err)

	elsewhere := allocated - charged
	p.Logf("memory.max is %d KiB, and %d KiB of its RAM are charged elsewhere", limit>>10, elsewhere>>10)
	if excess := limit + elsewhere - memoryMax; excess > batching || excess < -batching {
		p.Errorf("that does not add up to %d KiB", memoryMax>>10)
	}
}
