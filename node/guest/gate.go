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
}

// StartGate returns the node's gate.
func (a *Manager) StartGate() StartGate {
	if a.host.StartGate == nil {
		return OpenGate{}
	}
	return a.host.StartGate()
}

// OpenGate is the StartGate of a node that knows no other site.
type OpenGate struct{}

// CheckHeld allows everything, like the following methods.
func (OpenGate) CheckHeld(string) error { return nil }

func (OpenGate) Confirm(context.Context, string) error { return nil }

func (OpenGate) KeptFiles(string) (tokens []string, isFormer bool, _ error) { return nil, false, nil }

func (OpenGate) Recall(context.Context, string, string) (warnings []string, _ error) { return nil, nil }

func (OpenGate) NoteRestored(string, string, bool) error { return nil }

func (OpenGate) IsReplicated(string) (isReplicated, isKnown bool) { return false, false }

// SiteGate applies the node's StartGate to one guest.
type SiteGate struct {
	guest *state.Guest
	gate  StartGate

	waitsAtGate atomic.Bool
}

// CheckHeld fails if the guest belongs to another site, or a stored operation is about to give it to one.
func (sg *SiteGate) CheckHeld() error {
	g := sg.guest
	if op, isMoving := g.State().Record().Operations.Find(operation.OfKind(operation.MoveSite)); isMoving && op.Committed {
		return model.Errorf(model.Unsafe, "start %s: it is being handed over to site %s", g.Name(), op.Source)
	}
	return sg.gate.CheckHeld(g.ID)
}

// RecallOtherSite calls StartGate.Recall.
func (sg *SiteGate) RecallOtherSite(ctx context.Context) (warnings []string, _ error) {
	return sg.gate.Recall(ctx, sg.guest.ID, sg.guest.Name())
}

// SpareEditedDisks makes the removal of a guest that has gone to another site leave each disk that a program may have changed since.
// Nothing reveals a change of a device or of a shared disk.
func (sg *SiteGate) SpareEditedDisks(discardsEdits bool) error {
	g := sg.guest
	var spared []string
	if !discardsEdits {
		tokens, isFormer, err := sg.gate.KeptFiles(g.ID)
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
	if err == nil {
		err = sg.gate.Confirm(ctx, sg.guest.ID)
	}
	sg.waitsAtGate.Store(err != nil && sg.CheckHeld() == nil)
	if err != nil {
		return gateError{err}
	}
	return nil
}

// WaitsForOtherSite reports whether the last attempt to start has lacked only the other site's answer.
func (sg *SiteGate) WaitsForOtherSite() bool { return sg.waitsAtGate.Load() }
