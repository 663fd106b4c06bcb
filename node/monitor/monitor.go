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

// Run watches the host until ctx is done.
func (m *Monitor) Run(ctx context.Context) {
	var watchers sync.WaitGroup
	defer watchers.Wait()
	for _, watch := range []func(context.Context){
		m.status.WatchProtection, m.watchMemory, m.watchSpace, m.watchPools, m.trimGuestLogs, m.watchBridges, m.watchPaths, m.watchArrays, m.watchDrives,
	} {
		watchers.Go(func() { watch(ctx) })
	}
}
