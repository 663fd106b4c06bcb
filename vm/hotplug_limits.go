package vm

import (
	"context"
	"errors"
	"reflect"

	"vmctl/vm/network"
)

// ApplyLimits applies the resource limits, NIC filter rules and balloon size of newSpec to a
// running machine. A limit that is set in neither spec is skipped, so the host need not support it.
func ApplyLimits(ctx context.Context, m *Machine, before, s Spec) (err error) {
	l, old := s.Limits, before.Limits
	if l.CPU+old.CPU != 0 || l.CPUWeight+old.CPUWeight != 0 || l.Memory+old.Memory != 0 {
		err = l.ApplyCgroup(ctx, m.Guard().PID())
	}
	if l.IORead+l.IOWrite+old.IORead+old.IOWrite != 0 {
		var disks []string
		for i := range s.Disks {
			if device := s.DiskThrottleID(i); device != "" {
				disks = append(disks, device)
			}
		}
		err = errors.Join(err, l.ThrottleDisks(ctx, m.Monitor(), disks))
	}
	if l.NetRate+old.NetRate != 0 {
		for i := range s.NICs {
			err = errors.Join(err, network.SetRate(s.TapName(i), int64(l.NetRate)))
		}
	}
	if s.MaxMemory != 0 {
		err = errors.Join(err, m.Monitor().Execute(ctx, "balloon", hotplugArgs{"value": int64(s.Memory)}, nil))
	}
	return errors.Join(err, ApplyNICRules(before, s))
}

// ApplyNICRules applies the filter rules of those bridge NICs whose rules differ between the two
// specs. NICs are matched by MAC address.
func ApplyNICRules(before, s Spec) (err error) {
	for i, n := range s.NICs {
		for _, old := range before.NICs {
			if old.MAC == n.MAC && n.Type == NICBridge && !reflect.DeepEqual(old.Rules(), n.Rules()) {
				err = errors.Join(err, n.Rules().Apply(s.TapName(i)))
			}
		}
	}
	return err
}
