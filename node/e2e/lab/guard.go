package lab

import (
	"context"
	"path/filepath"
	"time"

	"vmctl/vm"
	"vmctl/vm/guard"
)

// HasStandby reports whether the guest's guard on this host supervises a standby QEMU.
func (h *Host) HasStandby(ctx context.Context, uuid string) bool {
	status, err := h.guardStatus(ctx, uuid)
	return err == nil && status.Standby
}

// IsFrozen reports whether the guest's guard on this host has frozen the guest.
func (h *Host) IsFrozen(ctx context.Context, uuid string) bool {
	status, err := h.guardStatus(ctx, uuid)
	return err == nil && status.Frozen
}

// guardStatus queries the guest's guard on this host.
func (h *Host) guardStatus(ctx context.Context, uuid string) (guard.Status, error) {
	ctx, cancel := context.WithTimeout(ctx, time.Second)
	defer cancel()
	client, err := guard.Attach(ctx, vm.NewLayout(h.StateDir(), filepath.Dir(h.Socket()), h.ram, uuid).GuardConfig())
	if err != nil {
		return guard.Status{}, err
	}
	defer client.Close()
	return client.Status(ctx)
}

// WaitForStandbyClaim waits until a failover has assigned the standby QEMU on this host to the new
// owner's epoch, which happens before the guest resumes. It polls the guard without sleeping.
func (h *Host) WaitForStandbyClaim(ctx context.Context, uuid string) error {
	client, err := guard.Attach(ctx, vm.NewLayout(h.StateDir(), filepath.Dir(h.Socket()), h.ram, uuid).GuardConfig())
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
