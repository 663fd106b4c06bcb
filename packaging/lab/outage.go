package lab

import (
	"context"
	"errors"
	"syscall"

	"vmctl/packaging/lab/drive"
)

// PowerCutAtOnce cuts the power of one or more hosts without a sound. Host.PowerCut may let the kernel
// close a host's connections first, and a peer that is told so has time to sync.
func PowerCutAtOnce(ctx context.Context, hosts ...*Host) error {
	failed := stopProcesses(hosts)
	for _, h := range hosts {
		failed = errors.Join(failed, h.eachDrive((*drive.Drive).PowerCut))
	}
	for _, h := range hosts {
		failed = errors.Join(failed, h.setLink(ctx, "down"), h.setDirectLink(ctx, "down"), h.PowerCut(ctx))
	}
	return failed
}

// stopProcesses finds the processes of all hosts before it stops the first.
func stopProcesses(hosts []*Host) error {
	var all []int
	for _, h := range hosts {
		h.commandMu.Lock()
		defer h.commandMu.Unlock()
		pids, err := h.pids(nil)
		if err != nil {
			return err
		}
		all = append(all, pids...)
	}
	for _, pid := range all {
		_ = syscall.Kill(pid, syscall.SIGSTOP) // it may have exited
	}
	return nil
}
