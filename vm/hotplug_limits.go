package vm

import (
	"context"
	"errors"
	"reflect"

	"vmctl/vm/network"
)

// ApplyResourceLimits applies the resource limits, NIC filter rules and balloon size of newSpec to a
// running machine. A limit that is set in neither spec is skipped, so the host need not support it.
func ApplyResourceLimits(ctx context.Context, m *Machine, oldSpec, newSpec Spec) (err error) {
	l, old := newSpec.Limits, oldSpec.Limits
	if l.CPU+old.CPU != 0 || l.CPUWeight+old.CPUWeight != 0 || l.Memory+old.Memory != 0 {
		err = l.ApplyCgroup(ctx, m.Guard().QEMUPID())
	}
	if l.IORead+l.IOWrite+old.IORead+old.IOWrite != 0 {
		var disks []string
		for i := range newSpec.Disks {
			if device := newSpec.DiskThrottleID(i); device != "" {
				disks = append(disks, device)
			}
		}
		err = errors.Join(err, l.ThrottleDisks(ctx, m.Monitor(), disks))
	}
	if l.NetRate+old.NetRate != 0 {
		for i := range newSpec.NICs {
			err = errors.Join(err, network.SetTapRateLimit(newSpec.TapName(i), int64(l.NetRate)))
		}
	}
	if newSpec.MaxMemory != 0 {
		err = errors.Join(err, m.Monitor().Execute(ctx, "balloon", hotplugArgs{"value": int64(newSpec.Memory)}, nil))
	}
	return errors.Join(err, applyNICRules(oldSpec, newSpec))
}

// applyNICRules applies the filter rules of those bridge NICs whose rules differ between the two
// specs. NICs are matched by MAC address.
func applyNICRules(oldSpec, newSpec Spec) (err error) {
	for i, n := range newSpec.NICs {
		for _, old := range oldSpec.NICs {
			if old.MAC == n.MAC && n.Type == NICBridge && !reflect.DeepEqual(old.TrafficRules(), n.TrafficRules()) {
				err = errors.Join(err, n.TrafficRules().Apply(newSpec.TapName(i)))
			}
		}
	}
	return err
}
