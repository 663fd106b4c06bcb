package lab

import (
	"context"
	"fmt"
	"os"
	"os/exec"
	"strconv"
)

// FakeHostLoad makes a host's agent see idle CPUs and 4 GiB of memory, of which the given fraction is
// in use, until the agent exits. Without it, both hosts see the load of the real machine.
func FakeHostLoad(ctx context.Context, h *Host, usedMemoryFraction float64) error {
	const kilobytes = 4 << 20
	pid := strconv.Itoa(h.AgentProcess().Pid)
	own, _ := os.Readlink("/proc/self/ns/mnt")
	if agents, err := os.Readlink("/proc/" + pid + "/ns/mnt"); err != nil || agents == own {
		return fmt.Errorf("feign the load of %s: its agent has no mounts of its own (%v)", h.Name, err)
	}
	free := int(kilobytes * (1 - usedMemoryFraction))
	for name, text := range map[string]string{
		"stat":    "cpu  0 0 0 0 0 0 0 0 0 0\ncpu0 0\ncpu1 0\n",
		"meminfo": fmt.Sprintf("MemTotal: %d kB\nMemFree: %d kB\nMemAvailable: %[2]d kB\n", kilobytes, free),
	} {
		file := h.dir + "." + name
		if err := os.WriteFile(file, []byte(text), 0o644); err != nil {
			return err
		}
		if out, err := exec.CommandContext(ctx, "nsenter", "-t", pid, "-m", "mount", "--bind", file, "/proc/"+name).CombinedOutput(); err != nil {
			return fmt.Errorf("feign the load of %s: %w: %s", h.Name, err, out)
		}
	}
	return nil
}
