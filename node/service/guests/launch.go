package guests

import (
	"context"
	"slices"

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

// CreateAndStart implements api.GuestLauncher. A guest that fails to start remains created.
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
		return v, api.CreatedButNotStarted(created, err)
	}
	v.Warnings = append(created.Warnings, slices.DeleteFunc(v.Warnings, func(text string) bool { return slices.Contains(created.Warnings, text) })...)
	return v, nil
}
