package guest

import (
	"context"
	"slices"
	"sync/atomic"

	"vmctl/node/model"
	"vmctl/node/operation"
	"vmctl/node/records"
	"vmctl/node/state"
	"vmctl/vm/specs"
)

// StartGate keeps a guest from starting that may run at another site.
type StartGate interface {
	// CheckHeld fails if the guest is known to belong to another site.
	CheckHeld(uuid string) error
	// Confirm precedes every start of a QEMU that runs the guest. It may ask the other site.
	Confirm(ctx context.Context, uuid string) error
	// KeptFiles returns, for a guest that has gone to another site, the change tokens of the disks whose content has another copy.
	KeptFiles(uuid string) (tokens []string, isFormer bool, _ error)
	// Recall precedes the registration of a guest. It restores what the files on this node say about the guest's other site.
	Recall(ctx context.Context, uuid, name string) (warnings []string, _ error)
	// NoteRestored precedes the creation of a guest that takes the place of the one with the UUID original. wasReplicated is
	// what its backup says.
	NoteRestored(uuid, original string, wasReplicated bool) error
	// IsReplicated reports whether another site may run the guest. Without a record of that, isKnown is false.
	IsReplicated(uuid string) (isReplicated, isKnown bool)
	// CheckPartner fails if a node must not get the guest's replica, because it would start the guest without asking its second site.
	CheckPartner(uuid, node string) error
}

// SetStartGate must precede Run. Without it, every guest may start.
func (a *Manager) SetStartGate(gate StartGate) { a.gate = gate }

func (a *Manager) startGate() StartGate { return a.gate }

// NoteRestored calls StartGate.NoteRestored.
func (a *Manager) NoteRestored(uuid, original string, wasReplicated bool) error {
	if a.gate == nil {
		return nil
	}
	return a.gate.NoteRestored(uuid, original, wasReplicated)
}

// IsReplicated calls StartGate.IsReplicated.
func (a *Manager) IsReplicated(uuid string) (isReplicated, isKnown bool) {
	if a.gate == nil {
		return false, false
	}
	return a.gate.IsReplicated(uuid)
}

// CheckPartner calls StartGate.CheckPartner.
func (a *Manager) CheckPartner(uuid, node string) error {
	if a.gate == nil {
		return nil
	}
	return a.gate.CheckPartner(uuid, node)
}

// SiteGate applies the node's StartGate to one guest.
type SiteGate struct {
	guest *state.Guest
	gates gateSource

	waitsAtGate atomic.Bool
}

// gateSource returns the node's StartGate, or nil. The Manager implements it.
type gateSource interface {
	startGate() StartGate
}

// CheckHeld fails if the guest belongs to another site, or a stored operation is about to give it to one.
func (sg *SiteGate) CheckHeld() error {
	g := sg.guest
	if op, isMoving := g.State().Record().Operations.Find(operation.OfKind(operation.MoveSite)); isMoving && op.Committed {
		return model.Errorf(model.Unsafe, "start %s: it is being handed over to site %s", g.Name(), op.Source)
	}
	if gate := sg.gates.startGate(); gate != nil {
		return gate.CheckHeld(g.ID)
	}
	return nil
}

// RecallOtherSite calls StartGate.Recall.
func (sg *SiteGate) RecallOtherSite(ctx context.Context) (warnings []string, _ error) {
	if gate := sg.gates.startGate(); gate != nil {
		return gate.Recall(ctx, sg.guest.ID, sg.guest.Name())
	}
	return nil, nil
}

// SpareEditedDisks makes the removal of a guest that has gone to another site leave each disk that a program may have changed since.
// Nothing reveals a change of a device or of a shared disk.
func (sg *SiteGate) SpareEditedDisks(discardsEdits bool) error {
	g := sg.guest
	var spared []string
	if gate := sg.gates.startGate(); gate != nil && !discardsEdits {
		tokens, isFormer, err := gate.KeptFiles(g.ID)
		if err != nil {
			return err
		}
		isKept := func(d specs.Disk) bool {
			token := g.DiskFileChangeToken(d)
			return token != "" && slices.Contains(tokens, token) && g.WatchForWriters(d)() == nil
		}
		for _, d := range g.Spec().Disks {
			if isFormer && !isKept(d) {
				spared = append(spared, d.Name)
			}
		}
	}
	if slices.Equal(spared, g.State().LocalState().Spared) {
		return nil
	}
	return g.UpdateLocalState(func(p *records.LocalState) { p.Spared = spared })
}

// gateError is a refusal of the StartGate, which raises its own alarm.
type gateError struct{ error }

func (sg *SiteGate) passGate(ctx context.Context) error {
	err := sg.CheckHeld()
	if gate := sg.gates.startGate(); gate != nil && err == nil {
		err = gate.Confirm(ctx, sg.guest.ID)
	}
	if sg.waitsAtGate.Store(err != nil && sg.CheckHeld() == nil); err != nil {
		return gateError{err}
	}
	return nil
}

// WaitsForOtherSite reports whether the last attempt to start has lacked only the other site's answer.
func (sg *SiteGate) WaitsForOtherSite() bool { return sg.waitsAtGate.Load() }
