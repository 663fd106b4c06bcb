package lab

import (
	"context"
	"path/filepath"
	"time"

	"vmctl/vm"
	"vmctl/vm/guard"
)

// HasStandbyQEMU reports whether the guest's guard on this host supervises a standby QEMU.
func (h *Host) HasStandbyQEMU(ctx context.Context, guestUUID string) bool {
	status, err := h.guardStatus(ctx, guestUUID)
	return err == nil && status.Standby
}

// IsGuestFrozen reports whether the guest's guard on this host has frozen the guest.
func (h *Host) IsGuestFrozen(ctx context.Context, guestUUID string) bool {
	status, err := h.guardStatus(ctx, guestUUID)
	return err == nil && status.Frozen
}

// guardStatus queries the guest's guard on this host.
func (h *Host) guardStatus(ctx context.Context, uuid string) (guard.Status, error) {
	ctx, cancel := context.WithTimeout(ctx, time.Second)
	defer cancel()
	client, err := guard.Attach(ctx, vm.NewLayout(h.StateDir(), filepath.Dir(h.APISocket()), h.ram, uuid).GuardConfigPath())
	if err != nil {
		return guard.Status{}, err
	}
	defer client.Close()
	return client.Status(ctx)
}

// WaitForStandbyActivation waits until a failover has turned the standby QEMU on this host into the
// guest's active QEMU, which happens just before the guest resumes. It polls the guard without
// sleeping.
func (h *Host) WaitForStandbyActivation(ctx context.Context, guestUUID string) error {
	client, err := guard.Attach(ctx, vm.NewLayout(h.StateDir(), filepath.Dir(h.APISocket()), h.ram, guestUUID).GuardConfigPath())
	if err != nil {
		return err
	}
	defer client.Close()
	for {
		if status, err := client.Status(ctx); err != nil || !status.Standby {
			return err
		}
	}
}
