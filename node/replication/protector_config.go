package replication

import (
	"context"
	"fmt"
	"io"
	"path/filepath"
	"slices"
	"time"

	"vmctl/node/model"
	"vmctl/node/records"
	"vmctl/node/replication/checkpoint"
	"vmctl/node/replication/mirror"
	"vmctl/node/run"
	"vmctl/node/state"
	"vmctl/vm/disk"
	"vmctl/vm/guard"
	"vmctl/vm/memory"
	"vmctl/vm/specs"
)

// protectorConfigurer connects a checkpoint.Protector with the guest's QEMU and with the parts of the Primary that serve it.
type protectorConfigurer struct {
	guest *state.Guest
	host  *Service

	pacer  MigrationThrottler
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
	hold   checkpoint.GuestHold
	marker interface {
		replicaIn(epoch uint64) checkpoint.ReplicaState
	}
}

func (s *protectorConfigurer) protectorConfig(m *state.Machine, level string, disks []records.DiskSize) checkpoint.ProtectorConfig {
	spec, layout, pid := s.guest.Spec(), s.guest.Layout, m.Guard().QEMUPID()
	target, export := run.DiskMirrorSocket(layout), run.NBDExportSocket(layout)
	config := checkpoint.ProtectorConfig{
		UUID: s.guest.ID, Epoch: m.Epoch, SpecHash: records.HardwareHash(spec), SequenceCounterPath: sequenceCounterPath(s.guest),
		ResyncBitmapFile: mirror.ResyncBitmapFileOptions{
			Path: run.DiskDirtyBitmapPath(layout), QEMUInstanceID: fmt.Sprintf("%s %d", s.guest.Boot.ID(), pid), ReuseExistingFile: m.StartedByPreviousAgent,
		},
		Mirror: m.DiskMirror(target, export), MirrorTargetSocket: target, NBDSocket: export, PingQEMU: m.Ping, Machine: m,
		DiskFiles: s.images.diskFiles, Discarder: m.ImageDiscarder(), DiskPolicy: diskPolicy{s.guest, s.pacer},
		Outdated: isOutdatedIn(s.guest, m.Epoch), Replica: s.marker.replicaIn(m.Epoch), Hold: s.hold,
		Memory: memoryBudget{s.guest, s.host.Guests}, BandwidthArbiter: s.host.bandwidth, PauseSerializer: s.host.pauses, Log: s.guest.Log,
		ActivityLog: &checkpoint.ActivityLogConfig{
			Ledger: s.guest.Ledger(), WriteTracker: diskTracking(s.guest, m),
			ConnectToGuard: func(ctx context.Context) (io.Closer, error) {
				return guard.ConnectActivityLogInvalidator(ctx, layout.ActivityLogInvalidatorSocket())
			},
			MaxHotExtentBytes: func() int64 { return s.guest.Spec().Protection.ActivityLogHotSetBytes() },
			MayGrow:           func() bool { return s.guest.Spec().Protection.HotSet == 0 },
		},
	}
	config.CheckSource = func(ctx context.Context) error { return s.guest.CheckOpenImages(ctx, m) }
	config.Disks = mirroredDisks(m.Spec(), disks)
	config.SyncFlash = s.syncFlash
	if (specs.Protection{Level: level}).ResumesOnFailover() {
		config.RAMPath, config.RAMSize = layout.RAMPath(), int64(spec.MemoryFileSize())
		config.Output, config.FlushGate = s.output, s.output
		config.CheckpointPolicy = checkpointPolicy{guest: s.guest, machine: m, pacer: s.pacer, output: s.output}
		config.DirtyPageLog, config.SyncVideoRAM = s.dirty.dirtyLog(m), s.dirty.videoRAMRefresher(m)
	}
	return config
}

func mirroredDisks(spec specs.Spec, sizes []records.DiskSize) (disks []checkpoint.MirroredDisk) {
	for _, size := range sizes {
		dropsFUA := slices.ContainsFunc(spec.Disks, func(d specs.Disk) bool { return d.Name == size.Name && d.DropsFUA() })
		isFlash := slices.ContainsFunc(spec.Disks, func(d specs.Disk) bool { return d.Name == size.Name && d.Bus == specs.BusFirmware })
		disks = append(disks, checkpoint.MirroredDisk{Name: size.Name, Size: size.Size, DropsFUA: dropsFUA, IsFlash: isFlash})
	}
	return disks
}

func (s *protectorConfigurer) syncFlash() error {
	for _, d := range s.guest.Spec().LocalDisks() {
		if d.Bus == specs.BusFirmware {
			return disk.Sync(s.guest.DiskFile(d).Path)
		}
	}
	return nil
}

func sequenceCounterPath(g *state.Guest) string {
	return filepath.Join(g.Layout.State, "sequence")
}

// diskPolicy implements checkpoint.DiskPolicy.
type diskPolicy struct {
	guest *state.Guest
	pacer MigrationThrottler
}

func (p diskPolicy) ResyncRate() int64 { return p.pacer.diskRate() }

func (p diskPolicy) IsPausedForCheckpoints() bool {
	return p.guest.Spec().Protection.ResumesOnFailover()
}

// MayDeferFlush reports whether the guest is promised only its last checkpoint, and the partner can resume one.
func (p diskPolicy) MayDeferFlush() bool {
	now := p.guest.State()
	return now.ReplicationPhase() == state.Synced && now.Record().OwnProtection().ResumesOnFailover() && now.QEMUCompatCheckResult().State == model.TrialLoads
}

// checkpointPolicy implements checkpoint.CheckpointPolicy for one QEMU.
type checkpointPolicy struct {
	guest   *state.Guest
	machine *state.Machine
	pacer   MigrationThrottler
	output  interface {
		budget() checkpoint.OutputBufferingBudget
	}
}

func (p checkpointPolicy) OutputBufferingBudget() checkpoint.OutputBufferingBudget {
	return p.output.budget()
}

func (p checkpointPolicy) MigrationThrottle() checkpoint.MigrationThrottle { return p.pacer.current() }

func (p checkpointPolicy) IsMigrationRound() bool {
	return !p.guest.State().Record().OwnProtection().ResumesOnFailover()
}

func (p checkpointPolicy) ClockLag() time.Duration { return p.machine.GuestClockLostTime() }

func (p checkpointPolicy) Connections() []byte {
	return p.machine.Connections.Load().EncodedConnections() // it is set before the first checkpoint
}

// memoryBudget implements checkpoint.MemoryBudget.
type memoryBudget struct {
	guest  *state.Guest
	guests Guests
}

func (b memoryBudget) Spare() int64 { return b.guests.SpareBytesForRAMCopy(b.guest) }

func (b memoryBudget) Spend(bytes int64) { b.guests.SpendSpareBytes(bytes) }
