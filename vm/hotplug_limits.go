package vm

import (
	"context"
	"errors"
	"reflect"

	"vmctl/vm/network"
	"vmctl/vm/specs"
)

// ApplyResourceLimits applies the resource limits, NIC filter rules and balloon size of newSpec to a
// running machine. A limit that is set in neither spec is skipped, so the host need not support it.
func ApplyResourceLimits(ctx context.Context, m *Machine, oldSpec, newSpec specs.Spec) (err error) {
	l, old := newSpec.Limits, oldSpec.Limits
	if l.CPU+old.CPU != 0 || l.CPUWeight+old.CPUWeight != 0 || l.Memory+old.Memory != 0 {
		err = applyCgroup(ctx, l, m.Guard().QEMUPID())
	}
	if l.IORead+l.IOWrite+old.IORead+old.IOWrite != 0 {
		var disks []string
		for i := range newSpec.Disks {
			if device := DiskThrottleID(newSpec, i); device != "" {
				disks = append(disks, device)
			}
		}
		err = errors.Join(err, throttleDisks(ctx, m.Monitor(), l, disks))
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
func applyNICRules(oldSpec, newSpec specs.Spec) (err error) {
	for i, n := range newSpec.NICs {
		for _, old := range oldSpec.NICs {
			if old.MAC == n.MAC && n.Type == specs.NICBridge && !reflect.DeepEqual(trafficRules(old), trafficRules(n)) {
				err = errors.Join(err, trafficRules(n).Apply(newSpec.TapName(i)))
			}
		}
	}
	return err
}
