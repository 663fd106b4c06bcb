package hardware

import (
	"context"
	"slices"
	"time"

	"vmctl/node/api"
	"vmctl/node/cluster"
	"vmctl/node/events"
	"vmctl/node/service"
	"vmctl/vm"
	"vmctl/vm/host"
	"vmctl/vm/network"
	"vmctl/vm/specs"
)

// Service knows which virtual hardware this host and its guests' partners can run.
type Service struct {
	service.Base
	Host        vm.Host // its Accel is set only if the user has chosen one, so use For
	QEMUVersion string  // for display
	DryRun      *vm.QEMUDryRunChecker
	// RememberedCapabilities returns those of a node that has not answered since this agent started.
	RememberedCapabilities func(node string) specs.QEMUCapabilities

	accelerator   AcceleratorSource
	prerequisites func(specs.Spec) error // see vm.Platform.CheckPrerequisites
}

// New returns a Service.
func New(base service.Base, host vm.Host, qemuVersion string, dryRun *vm.QEMUDryRunChecker, accelerator AcceleratorSource,
	prerequisites func(specs.Spec) error,
) *Service {
	return &Service{Base: base, Host: host, QEMUVersion: qemuVersion, DryRun: dryRun, accelerator: accelerator, prerequisites: prerequisites}
}

// For returns the description of this host, with the accelerator that a guest with spec gets.
// Call warnNoKVM once the guest exists: it logs an event if the guest got emulation only because
// KVM is currently unavailable.
func (s *Service) For(ctx context.Context, spec specs.Spec) (host vm.Host, warnNoKVM func()) {
	host, warning := s.Host, ""
	warnNoKVM = func() {
		if warning != "" {
			s.Journal.Record(events.Warning, "no-kvm", spec.Name, warning)
		}
	}
	if spec.Accel == specs.AccelTCG {
		return host, warnNoKVM
	}
	found := s.accelerator.Wait(ctx)
	host.Accel = found.Accel
	switch {
	case found.Pending && spec.Accel == specs.AccelKVM:
		host.Accel = specs.AccelKVM // the spec asks for KVM, so assume that it works until the probe has finished
	case found.Passing && spec.Accel != specs.AccelKVM:
		warning = spec.Name + " is configured for slow emulation, because KVM cannot run guests here at present (" + found.Reason + "); " +
			"once it can, stop the guest and use `vmctl vm set " + spec.Name + " --accel auto --cpu auto`"
	case found.Pending:
		warning = "the KVM check has not finished yet, so " + spec.Name + " is configured for slow emulation; " +
			"once it has, stop the guest and use `vmctl vm set " + spec.Name + " --accel auto --cpu auto`"
	}
	return host, warnNoKVM
}

// CheckRestorable returns an error if a restore on this host cannot change a guest's
// hardware from currentSpec back to snapshotSpec.
func (s *Service) CheckRestorable(ctx context.Context, snapshotSpec, currentSpec specs.Spec) error {
	host, _ := s.For(ctx, snapshotSpec)
	return service.SpecError(snapshotSpec.WithBootableMachine(host).ValidateChange(currentSpec, host))
}

// CheckHostNetwork returns an error if this host lacks something that the guest's NICs need, such
// as a bridge. Call it before copying large amounts of data. Forwarded ports are not checked,
// because this guest or another may still be using them.
func (s *Service) CheckHostNetwork(operation string, spec specs.Spec, skipCheck bool) error {
	if skipCheck {
		return nil
	}
	needs := specs.Spec{UUID: spec.UUID, NICs: slices.Clone(spec.NICs)}
	for i := range needs.NICs {
		needs.NICs[i].Forward = nil
	}
	if err := s.prerequisites(needs); err != nil {
		return api.Errorf(api.Unsafe, "%s: %v", operation, err).
			WithHint("Nothing was copied. Fix the problem and run the command again. With --force the guest is created anyway and stays stopped.")
	}
	return nil
}

// MissingDevices describes the required devices of a guest that this host lacks, or returns "".
func (s *Service) MissingDevices(spec specs.Spec) string {
	return s.MissingPrerequisites(specs.Spec{UUID: spec.UUID, Devices: spec.Devices})
}

// MissingPrerequisites describes what this host lacks to start a guest, or returns "".
func (s *Service) MissingPrerequisites(spec specs.Spec) string {
	if err := s.prerequisites(spec); err != nil {
		return "node " + s.Node + ": " + events.JoinLines(err.Error())
	}
	return ""
}

// Accel returns whether guests use KVM or emulation. The result is provisional while KVM is being tested.
func (s *Service) Accel() string { return s.accelerator.Latest().Accel }

// Advertise adds what this host and its QEMU offer to the node's info.
func (s *Service) Advertise(info *cluster.NodeInfo) {
	info.QEMU, info.QEMUVersion = s.Host.Capabilities.CachedCapabilities(), s.QEMUVersion
	info.Offer = s.Peers.Offer()
	info.IPv6Bridges, _ = network.BridgesWithIPv6() // an unreadable firewall is not reported as a problem
}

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
