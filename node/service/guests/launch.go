package guests

import (
	"context"
	"fmt"
	"slices"
	"strings"

	"vmctl/node/api"
	"vmctl/node/guest"
	"vmctl/node/operation"
	"vmctl/vm/specs"
)

// Launcher creates and starts a guest in one operation, so that a crash leaves no guest that was to run and does not.
type Launcher struct {
	Creator *Creator
	Power   *Power
}

// CreateAndStart creates a guest and starts it. A guest that fails to start remains created.
func (l Launcher) CreateAndStart(ctx context.Context, spec specs.Spec, skipAdmission bool) (v api.VM, err error) {
	err = l.Creator.Guests.DoCreation(ctx, operation.Create, spec.Name, func(ctx context.Context, op *guest.Creation) error {
		v, err = l.launch(ctx, op, spec, skipAdmission)
		return err
	})
	return v, err
}

func (l Launcher) launch(ctx context.Context, op *guest.Creation, spec specs.Spec, skipAdmission bool) (api.VM, error) {
	op.Params.Starts, op.Params.Force = true, skipAdmission
	created, err := l.Creator.Create(ctx, spec, skipAdmission)
	if err != nil {
		return created, err
	}
	v, err := l.Power.Act(ctx, created.UUID, api.Start, api.LifecycleOptions{Force: skipAdmission})
	if err != nil {
		return v, createdButNotStarted(created, err)
	}
	v.Warnings = append(created.Warnings, slices.DeleteFunc(v.Warnings, func(text string) bool { return slices.Contains(created.Warnings, text) })...)
	return v, nil
}

// createdButNotStarted adds to the error of a new guest's start that the guest exists, and the warnings of its creation.
func createdButNotStarted(created api.VM, err error) error {
	e := *api.AsError(err)
	e.Hint += fmt.Sprintf(" The guest %s was created: `vmctl vm start %[1]s` tries to start it again, `vmctl vm rm %[1]s` removes it.", created.Name)
	for _, warning := range created.Warnings {
		e.Hint += "\nwarning: " + warning
	}
	e.Hint = strings.TrimSpace(e.Hint)
	return &e
}
