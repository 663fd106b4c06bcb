package vm

import (
	"context"
	"errors"
	"os"
	"path/filepath"

	"vmctl/vm/disk"
)

// tpmHoldMarker returns the file whose presence makes the guard hold the response to a TPM's commit until SaveTPMState has
// replicated it. It changes only under the run state lock.
func (l Layout) tpmHoldMarker() string {
	return filepath.Join(filepath.Dir(string(l.tpmWorkingDir())), "hold")
}

// HoldTPMResponses sets whether the guest learns of a change of its TPM only after SaveTPMState. The hold begins only while the
// guest runs. readTPMDisk is as for SaveTPMState.
func (m FirmwareTPMAndCDROMs) HoldTPMResponses(ctx context.Context, isWanted bool, readTPMDisk func() ([]byte, error)) error {
	m.readTPMDisk.Store(&readTPMDisk)
	marker := m.layout.tpmHoldMarker()
	isHeld := !disk.IsMissing(marker)
	if isHeld == isWanted {
		return nil
	}

	return m.WithRunStateLock(ctx, func(ctx context.Context) error {
		if !isWanted {
			return removeFile(marker)
		}

		status, err := m.QueryStatus(ctx)
		if err != nil || status != string(StateRunning) { // the disks of a guest that has arrived paused may be inactive
			return err
		}

		err = os.WriteFile(marker, nil, 0o600)
		if errors.Is(err, os.ErrNotExist) { // this QEMU has no relay
			return nil
		}
		return err
	})
}

// suspendTPMHold precedes the saving of the devices, for which QEMU waits until the TPM has responded. Its monitor is blocked
// meanwhile, so nothing could replicate the state. resume does that, before the paused guest can read the response.
func (m *Machine) suspendTPMHold() (resume func(context.Context)) {
	marker := m.layout.tpmHoldMarker()
	if !m.Spec().HasTPM() || disk.IsMissing(marker) {
		return func(context.Context) {}
	}

	_ = os.Remove(marker) // otherwise the hold times out
	return func(ctx context.Context) {
		err := os.WriteFile(marker, nil, 0o600)
		dir := m.layout.TPMStateDir()
		readTPMDisk := m.readTPMDisk.Load()
		if readTPMDisk != nil && dir.HasUnsavedChanges() {
			err = errors.Join(err, dir.SaveToTPMDisk(ctx, m.monitor, m.guard.QEMUPID(), *readTPMDisk))
		}
		if err != nil { // SaveTPMState tries again, and its caller reports the failure
			m.log.Debug("cannot store the state of the TPM in a pause", "error", err)
		}
	}
}
