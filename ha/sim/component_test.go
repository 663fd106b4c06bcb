package sim

import (
	"cmp"
	"runtime"
	"testing"
	"time"

	"vmctl/ha"
)

func forEachStorage(t *testing.T, test func(*testing.T, Storage)) {
	for _, storage := range []Storage{Replicated, SharedRBD, SharedDirectory} {
		t.Run(cmp.Or(string(storage), "replicated"), func(t *testing.T) { test(t, storage) })
	}
}

// TestComponentFaults mixes faults of disks, uplinks and the replication path into random schedules.
func TestComponentFaults(t *testing.T) {
	count := defaultSchedules / 8
	if underRace {
		count = 5
	}
	count = cmp.Or(*schedules, count)
	forEachStorage(t, func(t *testing.T, storage Storage) {
		options := func(seed uint64) Options {
			opt := OptionsForSeed(seed)
			opt.ComponentFaults, opt.Storage = true, storage
			return opt
		}
		total, failures := SweepSeeds(*seed, uint64(count), runtime.GOMAXPROCS(0), options)
		t.Log(total.Summary(len(failures)))
		for _, f := range failures {
			t.Errorf("%v\nreplay with: go test ./ha/sim -run %s -ha.schedules=1 -ha.seed=%d", f.Err, t.Name(), f.Seed)
		}
		if count == 1 {
			replay(t, options(*seed))
		} else if count >= defaultSchedules/8 && len(failures) == 0 {
			checkComponentCoverage(t, storage, total)
		}
	})
}

func checkComponentCoverage(t *testing.T, storage Storage, s Stats) {
	counts := map[Storage]map[string]int{
		Replicated:      {"replicas outdated by their disk": s.OutdatedByDisk, "replicas outdated by the path": s.OutdatedByPath},
		SharedRBD:       {"blocklisted clients": s.Blocklistings, "refused writes": s.RefusedWrites},
		SharedDirectory: {"releases": s.Releases, "power-offs": s.StorageFences, "writes that outlived QEMU": s.OrphanedWrites},
	}[storage]
	counts["disk failovers"], counts["blocked disk failovers"] = s.DiskFailovers, s.DiskFailoversBlocked
	counts["uplink migrations"], counts["claims"] = s.UplinkMigrations, s.Claims
	for _, kind := range componentFaults {
		counts["faults of the kind "+string(kind)] = s.Kinds[kind]
	}
	for name, n := range counts {
		if n < 5 {
			t.Errorf("only %d %s: the schedules cover too little", n, name)
		}
	}
}

// TestSingleComponentFault checks which faults move a guest. The random schedules cannot tell, because
// they require progress only after the faults have ended.
func TestSingleComponentFault(t *testing.T) {
	forEachStorage(t, func(t *testing.T, storage Storage) {
		for kind, want := range map[FaultKind]int{FailDisk: 1, HangDisk: 1, FailDiskAndStore: 1, LoseUplink: 1, HangBothDisks: 0, CutReplication: 0} {
			takeOvers := 0
			for node := range nodes { // the same seed picks the same owner, so the fault hits each role once
				stats, err := Run(Options{
					Seed: 1, Guests: 1, Mode: ha.ModeWitness, Length: 20 * time.Second, NoBackgroundPacketLoss: true, ComponentFaults: true, Storage: storage,
					Script: []Fault{{At: 8 * time.Second, Kind: kind, Where: node, For: 10 * time.Second}},
				})
				if err != nil {
					t.Errorf("%s on node %d: %v", kind, node, err)
				}
				takeOvers += stats.TakeOvers
			}
			if takeOvers != want {
				t.Errorf("%s: %d changes of owner, want %d", kind, takeOvers, want)
			}
		}
	})
}
