package hardware

import (
	"context"
	"time"

	"vmctl/node/events"
	"vmctl/vm/host"
)

// AcceleratorSource tells whether guests on this host use KVM or emulation.
type AcceleratorSource interface {
	Latest() host.AccelProbeResult
	Wait(context.Context) host.AccelProbeResult
}

// Accelerator is the AcceleratorSource of a real host.
type Accelerator struct {
	Chosen   string              // the user's choice, or ""
	Detector *host.AccelDetector // nil if the user has chosen
}

// Latest returns whether guests on this host use KVM or emulation. The result is provisional
// while the agent is still testing whether KVM works.
func (a Accelerator) Latest() host.AccelProbeResult {
	if a.Detector == nil {
		return host.AccelProbeResult{Accel: a.Chosen}
	}
	return a.Detector.LatestResult()
}

// accelProbeTimeout limits how long guest creation waits for the KVM probe.
const accelProbeTimeout = 30 * time.Second

// Wait is like Latest, but waits for a pending KVM probe.
func (a Accelerator) Wait(ctx context.Context) host.AccelProbeResult {
	if a.Detector == nil {
		return a.Latest()
	}
	return a.Detector.WaitForResult(ctx, accelProbeTimeout)
}

// Watch records a warning if guests must be emulated, and repeats the KVM probe until
// its result is conclusive.
func (a Accelerator) Watch(ctx context.Context, journal *events.Journal) {
	if a.Detector == nil {
		return
	}
	warnEmulated := func(found host.AccelProbeResult) {
		journal.Record(events.Warning, "no-kvm", "", "guests run slowly, because QEMU must emulate the CPU: "+found.Reason)
	}
	first := a.Detector.LatestResult()
	switch {
	case first.Pending:
		journal.Record(events.Warning, "kvm-silent", "", "the KVM probe has no result yet and will be repeated: "+first.Reason)
	case first.Accel == host.TCG:
		warnEmulated(first)
	}
	if !first.Pending && !first.Passing {
		return
	}
	a.Detector.ProbeUntilConclusive(ctx)
	switch found := a.Detector.LatestResult(); {
	case found.Accel == host.KVM:
		journal.Record(events.Info, "kvm-works", "", "KVM works: "+found.Reason)
	case first.Pending && !found.Pending:
		warnEmulated(found)
	}
}
