package vm

import (
	"context"
	"errors"
	"strings"

	"vmctl/vm/specs"
)

// HardwareRefusedError holds QEMU's reason for not starting a guest's hardware.
type HardwareRefusedError struct{ Reason string }

func (e *HardwareRefusedError) Error() string { return e.Reason }

// BootHardware returns the virtual hardware with which a guest would boot on this host; see specs.HardwareOnlySpec.
func (env QEMUCompatCheckEnv) BootHardware(spec specs.Spec) specs.Spec {
	return specs.HardwareOnlySpec(spec.WithBootableMachine(env.Host))
}

// DryRun starts a temporary paused QEMU with a result of BootHardware. Any error other than a *HardwareRefusedError
// means that the attempt was inconclusive.
func (env QEMUCompatCheckEnv) DryRun(ctx context.Context, hardware specs.Spec) error {
	options := StartOptions{Paused: true, NoHostNetwork: true}
	err := withCompatMachine(ctx, env, hardware, options, func(context.Context, *compatMachine) error { return nil })
	if !errors.Is(err, ErrQEMUIncompatible) {
		return err
	}

	reason := strings.TrimPrefix(err.Error(), ErrQEMUIncompatible.Error()+": ") // that error's text is about loading a state
	return &HardwareRefusedError{Reason: strings.ReplaceAll(reason, "qemu-system-x86_64: ", "")}
}
