package monitor

import (
	"context"
	"sync"

	"vmctl/node/pool"
	"vmctl/node/service"
	"vmctl/node/service/status"
	"vmctl/vm"
	"vmctl/vm/host"
)

// Monitor watches this host.
type Monitor struct {
	service.Base
	platform vm.Platform
	budget   *host.CheckpointRAMBudget
	pools    *pool.Manager
	status   *status.Service
}

// New returns a Monitor, which is idle until Run.
func New(base service.Base, platform vm.Platform, budget *host.CheckpointRAMBudget, pools *pool.Manager, status *status.Service) *Monitor {
	return &Monitor{Base: base, platform: platform, budget: budget, pools: pools, status: status}
}

// Run watches the guests' protection, and the pools and networks, until ctx is done.
func (m *Monitor) Run(ctx context.Context) {
	runAll(ctx, m.status.WatchProtection, m.watchPools, m.trimGuestLogs, m.watchBridges, m.watchDrops, m.watchFilters, m.watchPaths)
}

// WatchHardware watches the host's memory, free space and drives until ctx is done.
func (m *Monitor) WatchHardware(ctx context.Context) {
	runAll(ctx, m.watchMemory, m.watchSpace, m.Guests.CountSharedBlocks, m.watchArrays, m.watchDrives)
}

func runAll(ctx context.Context, watches ...func(context.Context)) {
	var watchers sync.WaitGroup
	defer watchers.Wait()
	for _, watch := range watches {
		watchers.Go(func() { watch(ctx) })
	}
}
