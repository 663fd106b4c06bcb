package vm

import (
	"context"
	"errors"
	"strings"
	"sync"

	"vmctl/vm/specs"
)

// QEMUDryRunChecker checks whether the installed QEMU can start a guest's virtual hardware, and
// caches successes. It is safe for concurrent use.
type QEMUDryRunChecker struct {
	env       QEMUCompatCheckEnv
	installed *InstalledQEMU

	mu    sync.Mutex
	known map[string]bool // hardware that started, keyed by its hash and the QEMU fingerprint
}

// NewQEMUDryRunChecker returns a QEMUDryRunChecker with an empty cache.
func NewQEMUDryRunChecker(env QEMUCompatCheckEnv, installed *InstalledQEMU) *QEMUDryRunChecker {
	return &QEMUDryRunChecker{env: env, installed: installed, known: map[string]bool{}}
}

// Check starts a temporary paused QEMU with the guest's hardware, unless the same hardware has
// already passed. It returns QEMU's reason for refusing to start, or nil if QEMU started or the
// check was inconclusive.
func (s *QEMUDryRunChecker) Check(ctx context.Context, spec specs.Spec) error {
	shape := specs.HardwareOnlySpec(spec)
	id, err := s.installed.DeviceStateCompatFingerprint()
	if err != nil {
		return nil
	}
	key := specs.HardwareHash(shape) + id
	s.mu.Lock()
	known := s.known[key]
	s.mu.Unlock()
	if known {
		return nil
	}
	err = withCompatMachine(ctx, s.env, shape, StartOptions{Paused: true, NoHostNetwork: true}, func(context.Context, *compatMachine) error { return nil })
	if errors.Is(err, ErrQEMUIncompatible) {
		reason := strings.TrimPrefix(err.Error(), ErrQEMUIncompatible.Error()+": ") // that error's text is about loading a state, which this check does not do
		return errors.New(strings.ReplaceAll(reason, "qemu-system-x86_64: ", ""))
	}
	if err == nil {
		s.mu.Lock()
		s.known[key] = true
		s.mu.Unlock()
	}
	return nil
}
