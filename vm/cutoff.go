package vm

import (
	"context"
	"errors"

	"vmctl/vm/guard"
	"vmctl/vm/network"
	"vmctl/vm/specs"
)

const untiedWarning = "the kernel will not drop the guest's packets when its lease expires"

// TieToLease makes the kernel drop what a guest sends through its NICs once its lease has expired.
func (hostNetwork) TieToLease(ctx context.Context, g Guard, s specs.Spec) error {
	var taps []string
	cgroup := ""
	for i, nic := range s.NICs {
		if nic.Type == specs.NICUser {
			cgroup = guard.UnitCgroup(g.QEMUPID(), s.UUID)
		} else {
			taps = append(taps, s.TapName(i))
		}
	}
	return tieToLease(ctx, g, cgroup, taps...)
}

func (hostNetwork) ReleaseFromLease(tap string) error { return network.RemoveTapCutoff(tap) }

func tieToLease(ctx context.Context, g Guard, cgroup string, taps ...string) error {
	if cgroup == "" && len(taps) == 0 {
		return nil
	}
	cutoff, err := g.DupCutoffMap(ctx)
	if cutoff == nil {
		return err
	}
	defer cutoff.Close()
	if cgroup != "" {
		err = network.SetCgroupCutoff(cgroup, cutoff)
	}
	for _, tap := range taps {
		err = errors.Join(err, network.SetTapCutoff(tap, cutoff))
	}
	return err
}
