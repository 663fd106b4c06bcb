package replication

import (
	"context"
	"fmt"
	"io"
	"path/filepath"

	"vmctl/node/model"
	"vmctl/node/records"
	"vmctl/node/replication/checkpoint"
	"vmctl/node/replication/mirror"
	"vmctl/node/run"
	"vmctl/node/state"
	"vmctl/vm"
	"vmctl/vm/guard"
	"vmctl/vm/memory"
	"vmctl/vm/specs"
)

// protectorConfigurer connects a checkpoint.Protector with the guest's QEMU and with the parts of the Primary that serve it.
type protectorConfigurer struct {
	guest *state.Guest
	host  *Service

	pacer interface {
		current() checkpoint.MigrationThrottle
		diskRate() int64
	}
	partner interface {
		ReplicaNode() string
	}
	images interface {
		diskFiles() (paths []string)
	}
	dirty interface {
		dirtyLog(m *state.Machine) *memory.DirtyLog
		videoRAMRefresher(m *state.Machine) func(context.Context) error
	}
	output interface {
		checkpoint.OutputBuffer
		checkpoint.FlushGate
		budget() checkpoint.OutputBufferingBudget
	}
	hold interface {
		onDisksInSync()
		IsHoldingGuest() bool
	}
	eligibility interface {
		markOutdated(ctx context.Context) error
	}
	marker interface {
		onSynced(ctx context.Context) error
		markBootable(ctx context.Context) (marked bool, _ error)
	}
}

func (s *protectorConfigurer) protectorConfig(m *state.Machine, level string, disks []records.DiskSize) checkpoint.ProtectorConfig {
	spec, layout, pid := s.guest.Spec(), s.guest.Layout, m.Guard().QEMUPID()
	target, export := run.DiskMirrorSocket(layout), run.NBDExportSocket(layout)
	config := checkpoint.ProtectorConfig{
		UUID: s.guest.ID, Epoch: m.Epoch, SpecHash: records.HardwareHash(spec), SequenceCounterPath: sequenceCounterPath(s.guest),
		ResyncBitmapFile: mirror.ResyncBitmapFileOptions{
			Path: run.DiskDirtyBitmapPath(layout), QEMUInstanceID: fmt.Sprintf("%s %d", vm.HostBootID(), pid), ReuseExistingFile: m.StartedByPreviousAgent,
		},
		ResyncRate: s.pacer.diskRate,
		Mirror:     m.DiskMirror(target, export), MirrorTargetSocket: target, NBDSocket: export, Machine: m,
		SpareMemory:         func() int64 { return s.host.Guests.SpareBytesForRAMCopy(s.guest) },
		SpendMemory:         s.host.Guests.SpendSpareBytes,
		Outdated:            isOutdatedIn(s.guest, m.Epoch),
		IsOutdated:          func() bool { return isOutdatedIn(s.guest, m.Epoch) },
		MarkReplicaOutdated: s.eligibility.markOutdated, MarkReplicaInSync: s.marker.onSynced,
		IsGuestHeld: s.hold.IsHoldingGuest, OnDisksInSync: s.hold.onDisksInSync,
		BandwidthArbiter: s.host.bandwidth, MigrationThrottle: s.pacer.current, PauseSerializer: s.host.pauses, Log: s.guest.Log,
		DiskFiles: s.images.diskFiles, Discarder: m.ImageDiscarder(), MayDeferFlush: s.mayDeferFlush,
		IsPausedForCheckpoints: func() bool { return s.guest.Spec().Protection.ResumesOnFailover() },
		ActivityLog: &checkpoint.ActivityLogConfig{
			Ledger: s.guest.Ledger(), WriteTracker: diskTracking(s.guest, m),
			ConnectToGuard: func(ctx context.Context) (io.Closer, error) {
				return guard.ConnectActivityLogInvalidator(ctx, layout.ActivityLogInvalidatorSocket())
			},
			MaxHotExtentBytes: func() int64 { return s.guest.Spec().Protection.ActivityLogHotSetBytes() },
			MayGrow:           func() bool { return s.guest.Spec().Protection.HotSet == 0 },
		},
	}
	for _, d := range disks {
		config.Disks = append(config.Disks, checkpoint.MirroredDisk{Name: d.Name, Size: d.Size})
	}
	if (specs.Protection{Level: level}).ResumesOnFailover() {
		config.RAMPath, config.RAMSize = layout.RAMPath(), int64(spec.MemoryFileSize())
		config.Output, config.OutputBufferingBudget = s.output, s.output.budget
		config.FlushGate = s.output
		config.MarkReplicaBootable = s.marker.markBootable
		config.IsMigrationRound = func() bool { return !s.guest.State().Record().OwnProtection().ResumesOnFailover() }
		config.PeerSkipsRounds = func() bool { return s.host.Peers.Info(s.partner.ReplicaNode()).KeepsWrites }
		config.ClockLag = m.GuestClockLostTime
		config.Connections = func() []byte { return m.Connections.Load().EncodedConnections() } // m.Connections is set before the first checkpoint
		config.DirtyPageLog, config.SyncVideoRAM = s.dirty.dirtyLog(m), s.dirty.videoRAMRefresher(m)
	}
	return config
}

func sequenceCounterPath(g *state.Guest) string {
	return filepath.Join(g.Layout.State, "sequence")
}

// mayDeferFlush reports whether the guest is promised only its last checkpoint, and the partner can resume one.
func (s *protectorConfigurer) mayDeferFlush() bool {
	now := s.guest.State()
	return now.ReplicationPhase() == state.Synced && now.Record().OwnProtection().ResumesOnFailover() && now.QEMUCompatCheckResult().State == model.TrialLoads
}
