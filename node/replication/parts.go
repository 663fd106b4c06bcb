package replication

import (
	"vmctl/node/state"
	"vmctl/node/task"
)

// Primary replicates one guest to the partner while this node owns the guest. It has no state besides its parts, and runs
// them in the order that replication needs.
type Primary struct {
	Relocator *DiskRelocator
	Capturer  *SnapshotCapturer
	Pacer     MigrationThrottler
	Output    *OutputBuffer

	// These parts are embedded, because other packages call their exported methods.
	*partnerClient
	*localImages
	*statusReporter
	*tpmSaver
	*replicaVerifier
	*compatWatcher
	*exitRecorder
	*holdSlot
	*guestHolder
	*reconfigSlot
	*offlineCopier
	*replicaSeeder
	*addedDiskCopier
	*stoppedDiskChanger
	*protectorKeeper
	*diskGrower
	*hotplugger
	*replicaLink

	guest       *state.Guest
	host        *Service
	dirty       *dirtyLogCache
	shutdown    *shutdownDelayer
	eligibility *failoverEligibility
}

// NewPrimary returns the primary for a guest. Replication starts with Replicate.
func NewPrimary(host *Service, guest *state.Guest) *Primary {
	pauseMu := new(task.Mutex) // serializes captures, hotplugs, holds and the start of replication

	pacer := MigrationThrottler{guest: guest, host: host}
	partner := &partnerClient{guest: guest, host: host}
	images := &localImages{guest: guest, host: host}
	output := &OutputBuffer{guest: guest, host: host, flushes: newFlushRule()}
	dirty := &dirtyLogCache{guest: guest, host: host}
	tpm := &tpmSaver{guest: guest, host: host}
	verifier := &replicaVerifier{guest: guest, host: host}
	exits := &exitRecorder{guest: guest}
	status := &statusReporter{guest: guest, host: host, partner: partner}
	compat := &compatWatcher{guest: guest, host: host, partner: partner}
	shutdown := &shutdownDelayer{guest: guest, pauseMu: pauseMu, tpm: tpm}

	hold := &holdSlot{}
	eligibility := &failoverEligibility{guest: guest, host: host, partner: partner, output: output, hold: hold}
	holder := &guestHolder{
		guest: guest, host: host, pauseMu: pauseMu,
		partner: partner, status: status, output: output, hold: hold, eligibility: eligibility,
	}
	reconfig := &reconfigSlot{guest: guest, hold: hold, eligibility: eligibility, holder: holder}

	marker := &syncMarker{guest: guest, host: host, partner: partner, status: status, eligibility: eligibility, verifier: verifier}
	configurer := &protectorConfigurer{
		guest: guest, host: host,
		pacer: pacer, images: images, dirty: dirty, output: output, hold: hold, marker: marker,
	}
	protectors := &protectorKeeper{
		guest: guest, host: host,
		verifier: verifier, exits: exits, hold: hold, eligibility: eligibility, configurer: configurer,
	}
	link := &replicaLink{
		guest: guest, host: host,
		partner: partner, status: status, output: output, hold: hold, holder: holder, marker: marker, configurer: configurer, protectors: protectors,
	}

	offline := &offlineCopier{guest: guest, host: host, pacer: pacer, partner: partner, images: images, eligibility: eligibility}
	added := &addedDiskCopier{guest: guest, host: host, partner: partner, images: images, eligibility: eligibility, offline: offline}
	seeder := &replicaSeeder{
		guest: guest, host: host,
		pacer: pacer, partner: partner, images: images, hold: hold, eligibility: eligibility, reconfig: reconfig, offline: offline,
	}
	stoppedDisks := &stoppedDiskChanger{
		guest: guest, host: host,
		partner: partner, images: images, eligibility: eligibility, offline: offline, added: added,
	}
	grower := &diskGrower{guest: guest, host: host, images: images, eligibility: eligibility, reconfig: reconfig, protectors: protectors}
	hotplug := &hotplugger{
		guest: guest, pauseMu: pauseMu,
		output: output, hold: hold, eligibility: eligibility, holder: holder, reconfig: reconfig, added: added, protectors: protectors,
	}
	relocator := &DiskRelocator{guest: guest, host: host, eligibility: eligibility}
	capturer := &SnapshotCapturer{
		guest: guest, host: host, pauseMu: pauseMu,
		shutdown: shutdown, images: images, dirty: dirty, output: output, eligibility: eligibility,
	}

	return &Primary{
		Relocator: relocator, Capturer: capturer, Pacer: pacer, Output: output,
		partnerClient: partner, localImages: images, statusReporter: status, tpmSaver: tpm, replicaVerifier: verifier,
		compatWatcher: compat, exitRecorder: exits, holdSlot: hold, guestHolder: holder, reconfigSlot: reconfig,
		offlineCopier: offline, replicaSeeder: seeder, addedDiskCopier: added, stoppedDiskChanger: stoppedDisks,
		protectorKeeper: protectors, diskGrower: grower, hotplugger: hotplug, replicaLink: link,
		guest: guest, host: host, dirty: dirty, shutdown: shutdown, eligibility: eligibility,
	}
}
