package guests

import (
	"cmp"
	"context"
	"slices"

	"vmctl/node/admission"
	"vmctl/node/events"
	"vmctl/node/guest"
	"vmctl/node/service"
	"vmctl/node/service/capacity"
	"vmctl/node/service/hardware"
	"vmctl/node/service/topology"
	"vmctl/vm"
	"vmctl/vm/specs"
)

// SpecGate checks every spec that a guest is to get, whichever command or policy asks for it. Package gates lists those ways.
type SpecGate struct {
	hardware *hardware.Service
	capacity *capacity.Service
	topology *topology.Service
}

// NewSpecGate returns a SpecGate.
func NewSpecGate(hardware *hardware.Service, capacity *capacity.Service, topology *topology.Service) SpecGate {
	return SpecGate{hardware: hardware, capacity: capacity, topology: topology}
}

func (e *Editor) gate() SpecGate  { return NewSpecGate(e.hardware, e.capacity, e.topology) }
func (c *Creator) gate() SpecGate { return NewSpecGate(c.hardware, c.capacity, c.topology) }

// SpecGate returns the gate for a service that starts guests with another spec.
func (p *Power) SpecGate(hardware *hardware.Service) SpecGate {
	return NewSpecGate(hardware, p.capacity, p.topology)
}

// Proposal is a complete spec that a guest is to get.
type Proposal struct {
	Verb  string // begins a refusal, as in "restore web: ..."
	Spec  specs.Spec
	Guest *guest.Guest // nil for a new guest
	// IsStored says that the spec comes from a snapshot or a backup, which must be restorable on a host with another CPU or QEMU.
	IsStored bool
	IsClone  bool // it is stored, but its addresses are new
	Force    bool // a duplicate address and a lack of failover capacity only give warnings
	// HasOtherAddresses says that a restored guest could keep its present IP addresses instead, so that a duplicate is refused.
	HasOtherAddresses bool
}

// old returns the spec that is replaced, or nil.
func (p Proposal) old() *specs.Spec {
	if p.Guest == nil {
		return nil
	}
	return new(p.Guest.Spec())
}

// isRestore reports whether the guest has had the proposed addresses before.
func (p Proposal) isRestore() bool { return p.IsStored && !p.IsClone }

// needsCapacity reports whether the proposal changes what the hosts must hold ready. A stopped guest is admitted when it starts,
// except that a new one should learn early that it cannot be protected.
func (p Proposal) needsCapacity() bool {
	if p.Guest == nil {
		return p.Spec.Protection.Level != specs.ProtectNone
	}

	old := p.Guest.Spec()
	isSame := old.ResourceRequirements() == p.Spec.ResourceRequirements() && old.Protection.Level == p.Spec.Protection.Level
	return p.Guest.ShouldRun() && !isSame
}

// Admit returns an error if the guest cannot have the spec, and otherwise what the user should know about it.
func (gate SpecGate) Admit(ctx context.Context, p Proposal) (warnings []string, err error) {
	spec, old := p.Spec, p.old()
	host, _ := gate.hardware.For(ctx, spec)
	warnings, err = checkSuitsHosts(spec, old, gate.hardware.WithPartner(host, spec.UUID), p.IsStored)
	if err != nil {
		return nil, service.SpecError(err)
	}

	cluster := gate.capacity.Input()
	constrained := spec
	if p.IsStored { // the guests that it starts after may be restored later, and a start ignores those that do not exist
		constrained.Recovery.After = existingGuests(cluster, spec.Recovery.After)
	}
	err = gate.topology.CheckClusterConstraints(p.Verb, constrained, old)
	if err != nil {
		return nil, err
	}

	if p.Guest == nil {
		err = cluster.CheckNewGuest(p.Verb, spec, gate.capacity.RAMDir)
	} else {
		err = checkLockedDisksStay(ctx, p.Guest, spec)
	}
	if err != nil {
		return nil, err
	}

	before := *cmp.Or(old, new(specs.Spec))
	if !p.IsStored {
		err = checkHostAccess(p.Verb, spec, before)
	}
	if err == nil && !p.isRestore() {
		err = gate.hardware.CheckAddressesAreFree(p.Verb, spec, before)
	}
	if err != nil {
		return nil, err
	}

	checkAddresses := cluster.CheckAddresses
	if p.isRestore() && !p.HasOtherAddresses {
		checkAddresses = cluster.CheckRestoredAddresses
	}
	addresses, err := checkAddresses(p.Verb, spec, old, p.Force)
	if err != nil {
		return nil, err
	}

	unprotected, err := gate.topology.CheckEncryption(ctx, p.Verb, spec, p.Guest, p.IsStored)
	if err != nil {
		return nil, err
	}
	warnings = append(warnings, unprotected...)

	if p.needsCapacity() {
		more, err := gate.capacity.AdmitForFailover(p.Verb, spec, p.Force)
		if err != nil {
			return nil, err
		}
		warnings = append(warnings, more...)
	}

	gate.capacity.RecordForced(spec.Name, addresses)
	return append(warnings, addresses.Warnings...), nil
}

func existingGuests(cluster admission.Cluster, names []string) (existing []string) {
	for _, g := range cluster.Guests {
		if slices.Contains(names, g.Spec.Name) {
			existing = append(existing, g.Spec.Name)
		}
	}
	return existing
}

// checkSuitsHosts is the part of the gate that depends only on the specs and the hosts, and so also serves previews. It reports
// only the problems that old, which may be nil, does not have.
func checkSuitsHosts(spec specs.Spec, old *specs.Spec, host vm.Host, isStored bool) (warnings []string, err error) {
	bootable := spec
	if isStored { // it may be older than every machine type of this QEMU
		bootable = spec.WithBootableMachine(host)
	}

	var before specs.Spec
	if old == nil {
		err = vm.Validate(bootable, host)
	} else {
		before = *old
		err = bootable.ValidateChange(before, host)
	}
	if err != nil {
		return nil, err
	}

	var trimErr, cpuErr error
	if !before.HasSATATrim() {
		trimErr = spec.CheckHostsSupportSATATrim(host)
	}
	protects := before.Protection.Level == specs.ProtectNone && spec.Protection.Level != specs.ProtectNone
	if spec.CPU != before.CPU || spec.Accel != before.Accel || protects {
		cpuErr = spec.CheckHostsSupportCPUModel(host)
	}
	if !isStored {
		return nil, cmp.Or(spec.CheckCloudInitPasses(before), trimErr, cpuErr)
	}

	if trimErr != nil {
		warnings = append(warnings, events.JoinLines(trimErr.Error())+". Such a QEMU does not offer it")
	}
	if cpuErr != nil {
		warnings = append(warnings, events.JoinLines(cpuErr.Error())+". The guest boots without these features")
	}
	return warnings, nil
}
