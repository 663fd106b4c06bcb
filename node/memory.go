package node

import (
	"context"
	"fmt"
	"time"

	"vmctl/ha"
	"vmctl/node/api"
	"vmctl/node/events"
	"vmctl/node/task"
	"vmctl/vm"
	"vmctl/vm/host"
)

// memoryLimits returns how much of the host's memory guests may use and how much must stay free,
// according to the configuration.
func (c *Config) memoryLimits(hostMemory vm.Size) (guests, reserve vm.Size, err error) {
	guests, reserve = hostMemory, vm.Size(host.DefaultMemoryReserve(int64(hostMemory)))
	if text := c.MemoryReserve; text != "" {
		if reserve, err = vm.ParseSize(text); err == nil && reserve > 0 && reserve < vm.MiB {
			return 0, 0, api.Errorf(api.Usage, "--memory-reserve %q is %v: give a unit, such as 512M or 1G", text, reserve)
		}
		if err != nil || reserve < 0 || reserve > hostMemory {
			return 0, 0, api.Errorf(api.Usage, "--memory-reserve %q: use a size such as 1G, at most this host's %v", text, hostMemory/vm.MiB*vm.MiB)
		}
	}
	if text := c.GuestMemory; text != "" {
		if guests, err = vm.ParseSize(text); err != nil || guests <= 0 || guests > hostMemory {
			return 0, 0, api.Errorf(api.Usage, "--guest-memory %q: use a size such as 6G, at most this host's %v", text, hostMemory/vm.MiB*vm.MiB)
		}
		if guests < vm.MiB { // the unit was probably omitted
			return 0, 0, api.Errorf(api.Usage, "--guest-memory %q is %v: give a unit, such as 512M or 6G", text, guests)
		}
	}
	return guests, reserve, nil
}

func (n *Node) initMemoryBudget(reserve vm.Size) error {
	n.budget = host.NewCheckpointRAMBudget(int64(reserve))
	available, err := host.ProcAndSysFS{}.AvailableMemoryBytes()
	n.budget.UpdateAndPickCopyToEvict(time.Now(), available, nil)
	return err
}

// memoryCheckInterval is how often the host's available memory is sampled.
const memoryCheckInterval = 250 * time.Millisecond

// watchMemory samples the host's available memory until ctx is done. When memory runs short, the
// node frees the checkpointed RAM that it holds for one of the peer's guests, and records an event.
func (n *Node) watchMemory(ctx context.Context) {
	failed := false // log only the first of consecutive failures
	task.Every(ctx, memoryCheckInterval, func() {
		available, err := host.ProcAndSysFS{}.AvailableMemoryBytes()
		if err != nil && !failed {
			n.log.Warn("cannot watch the free memory", "error", err)
		}
		if failed = err != nil; failed {
			return
		}
		evicted, short := n.budget.UpdateAndPickCopyToEvict(time.Now(), available, n.guests.ReplicaMemoryImages())
		if !short {
			return
		}
		name := n.guests.NameOf(ha.GuestID(evicted.Guest))
		n.journal.Record(events.Warning, "memory-short", name, fmt.Sprintf("this host has only %d MiB of free memory. To free memory, %s has no checkpoints for now (%d MiB)",
			available>>20, name, evicted.Bytes>>20))
	})
}
