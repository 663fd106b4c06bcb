package capacity

import (
	"slices"
	"sync"

	"vmctl/node/admission"
	"vmctl/node/api"
	"vmctl/node/cluster"
	"vmctl/node/events"
	"vmctl/node/guest"
	"vmctl/node/model"
	"vmctl/node/service"
	"vmctl/node/service/hardware"
	"vmctl/node/task"
	"vmctl/vm/disk"
	"vmctl/vm/host"
	"vmctl/vm/specs"
)

// Service admits guests to this node, and to the cluster.
type Service struct {
	service.Base
	hardware *hardware.Service
	RAMDir   string
	memory   specs.Size // all of the host's memory
	budget   *host.CheckpointRAMBudget

	Provisioning ProvisioningGuests
	admitting    task.Mutex
}

// New returns a Service.
func New(base service.Base, hardware *hardware.Service, ramDir string, memory specs.Size, budget *host.CheckpointRAMBudget) *Service {
	return &Service{Base: base, hardware: hardware, RAMDir: ramDir, memory: memory, budget: budget}
}

// OfHost returns a node's capacity for guests. That of another node is known only once it has advertised it.
func (s *Service) OfHost(node string) admission.Host {
	info := s.Peers.Info(node)
	has := specs.ResourceRequirements{Memory: specs.Size(info.Memory), TmpfsMemory: specs.Size(info.TmpfsBytes), CPUs: info.CPUs}
	if node == s.Node {
		has = specs.ResourceRequirements{Memory: s.hardware.Host.Memory, TmpfsMemory: s.ramDirSize(), CPUs: s.hardware.Host.CPUs}
	}
	return admission.Host{Name: node, Capacity: has, CapacityKnown: has.Memory > 0}
}

// ramDirSize returns the size of the tmpfs that holds guest memory, or 0 if it is unknown.
func (s *Service) ramDirSize() specs.Size {
	size, err := disk.TmpfsSize(s.RAMDir)
	if err != nil {
		return 0
	}
	return specs.Size(size)
}

// Input returns the cluster's hosts and all guests, including those being provisioned, as
// input for admission checks.
func (s *Service) Input() admission.Cluster {
	guests := s.Guests.List()
	p := admission.Cluster{Self: s.Node, Guests: make([]admission.Guest, 0, len(guests)), PartnerOf: s.Peers.AssignedPartners()}
	for _, node := range s.Peers.AllNodes() {
		p.Hosts = append(p.Hosts, s.OfHost(node))
	}
	if len(p.Hosts) == 0 { // not in a cluster
		p.Hosts = append(p.Hosts, s.OfHost(s.Node))
	}
	for _, g := range guests {
		known := s.AdmissionGuest(g)
		if p.PartnerOf == nil {
			known.Partner = ""
		}
		p.Guests = append(p.Guests, known)
	}
	for _, spec := range s.Provisioning.Specs() {
		p.Guests = append(p.Guests, admission.Guest{Spec: spec, Owner: s.Node})
	}
	return p
}

// AdmissionGuest returns a guest as the admission checks see it.
func (s *Service) AdmissionGuest(g *guest.Guest) admission.Guest {
	now := g.State()
	return admission.Guest{Spec: now.Record().Spec, Owner: string(now.Owner()), Partner: s.StandbyOf(now), ShouldRun: now.ShouldRun() || now.IsRunning()}
}

// AdmitHere returns an error if this host lacks the memory to run the guest.
func (s *Service) AdmitHere(verb string, spec specs.Spec, force bool) (warnings []string, err error) {
	admitted, err := s.Input().CheckLocalMemory(verb, spec, force)
	s.RecordForced(spec.Name, admitted)
	return admitted.Warnings, err
}

// AdmitForFailover returns an error if, with this guest, the failure of a node would leave too little memory
// for its protected guests. A standalone node checks only its own memory.
func (s *Service) AdmitForFailover(verb string, spec specs.Spec, force bool) (warnings []string, err error) {
	if !s.Peers.Any() {
		return s.AdmitHere(verb, spec, force)
	}
	input := s.Input()
	if text := input.CheckpointMemoryWarning(spec, s.memory, specs.Size(s.budget.ReservedBytes())); text != "" {
		warnings = append(warnings, text)
	}
	admitted, err := input.CheckFailoverCapacity(verb, spec, force)
	s.RecordForced(spec.Name, admitted)
	return append(warnings, admitted.Warnings...), err
}

// RecordForced logs an event for each admission check that passed only because of --force.
func (s *Service) RecordForced(guest string, admitted admission.CheckWarnings) {
	for _, text := range admitted.Forced {
		s.Journal.Record(events.Warning, "overcommitted", guest, text+"; the user gave --force")
	}
}

// LockAdmission blocks the admission and registration of guests until release is called. Guests
// that were already admitted continue to create their disks.
func (s *Service) LockAdmission() (release func()) {
	s.admitting.Lock()
	return s.admitting.Unlock
}

// CheckNotDefined returns an error if this node knows a guest with the name or UUID of a new one.
func (s *Service) CheckNotDefined(spec specs.Spec) error {
	for _, g := range s.Guests.List() {
		if g.Name() == spec.Name || g.ID == spec.UUID {
			refused := api.Errorf(api.Conflict, "create %s: a guest with that name or UUID already exists: %s on node %s", spec.Name, g.Name(), g.OwnerName()).
				WithField("name")
			if g.Name() != spec.Name {
				refused = refused.WithHint("Leave out the `uuid` of the spec, and the guest gets one of its own.")
			}
			return refused
		}
	}
	if s.Guests.Get(spec.UUID) != nil {
		return api.Errorf(api.Conflict, "create %s: the guest with that UUID is still being removed", spec.Name).WithHint("Try again in a moment.")
	}
	return nil
}

// CheckNodeAcceptsGuests returns an error if this node is shut out, shutting down or in maintenance, when users
// may not create or start guests on it.
func (s *Service) CheckNodeAcceptsGuests(verb, name string) error {
	switch record := s.Self.Record(); {
	case s.Peers.IsShutOut():
		return api.Errorf(api.Unsafe, "%s %s: the cluster does not accept this host, which therefore runs no guest", verb, name).
			WithHint("`vmctl alarm ls` says why, and what to do.")
	case record.Down:
		return api.Errorf(api.Conflict, "%s %s: node %s is being shut down", verb, name, s.Node)
	case record.Maintenance:
		return api.Errorf(api.Conflict, "%s %s: node %s is in maintenance", verb, name, s.Node).
			WithCause(model.CauseInMaintenance).
			WithHint("To end maintenance, use `vmctl node maintenance off` on that node. `vmctl migrate` moves a guest or template to another node.")
	}
	return nil
}

// Advertise adds this host's capacity to the node's info.
func (s *Service) Advertise(info *cluster.NodeInfo) {
	info.CPUs, info.Memory, info.TmpfsBytes = s.hardware.Host.CPUs, int64(s.hardware.Host.Memory), int64(s.ramDirSize())
	info.Maintenance = s.Self.InMaintenance() || s.Self.IsDown()
}

// CheckMemoryToStart returns an error if this host lacks the memory to start a stopped guest with spec.
func (s *Service) CheckMemoryToStart(operation string, spec specs.Spec) error {
	_, err := s.AdmitHere(operation, spec, false)
	return err
}

// ProvisioningGuests tracks guests whose disks are being created and that are not registered yet. The
// zero value is empty.
type ProvisioningGuests struct {
	mu   sync.Mutex
	list []*pendingGuest
}

type pendingGuest struct {
	spec  specs.Spec
	files []string
}

// Track tracks a guest and its disk files until untrack is called.
func (g *ProvisioningGuests) Track(spec specs.Spec, diskPaths []string) (untrack func()) {
	added := &pendingGuest{spec, diskPaths}
	g.mu.Lock()
	defer g.mu.Unlock()
	g.list = append(g.list, added)
	return func() {
		g.mu.Lock()
		defer g.mu.Unlock()
		g.list = slices.DeleteFunc(g.list, func(o *pendingGuest) bool { return o == added })
	}
}

// Specs returns the specs of the pending guests.
func (g *ProvisioningGuests) Specs() (specs []specs.Spec) {
	g.mu.Lock()
	defer g.mu.Unlock()
	for _, o := range g.list {
		specs = append(specs, o.spec)
	}
	return specs
}

// DiskPaths returns the disk files of the pending guests.
func (g *ProvisioningGuests) DiskPaths() (paths []string) {
	g.mu.Lock()
	defer g.mu.Unlock()
	for _, o := range g.list {
		paths = append(paths, o.files...)
	}
	return paths
}
