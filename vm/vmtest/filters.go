package vmtest

import (
	"context"

	"vmctl/vm"
	"vmctl/vm/network"
)

// The stand-in's NICs carry nothing, so they have no filters.

func (NoTaps) CheckFilterSupport() error { return nil }

func (NoTaps) CheckNATFilterSupport() error { return nil }

func (NoTaps) RepairTap(string, network.NICRules) (network.TapRepair, error) {
	return network.TapRepair{}, nil
}

func (NoTaps) TapDrops(string) network.Drops { return nil }

func (NoTaps) SetHostAccess(vm.Guard, bool) (bool, error) { return false, nil }

func (NoTaps) NATDrops(vm.Guard) network.Drops { return nil }

func (NoTaps) RepairBridges() error { return nil }

func (NoTaps) WatchChanges(context.Context) (<-chan struct{}, error) { return nil, nil }
