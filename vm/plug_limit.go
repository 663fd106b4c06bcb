package vm

import (
	"context"
	"errors"
	"reflect"

	"vmctl/vm/network"
)

// ApplyLimits applies the resource limits, NIC filter rules and balloon size of s to a running
// machine. A limit that is set in neither s nor before is skipped, so the host need not support it.
func Limit(ctx context.Context, m *Machine, before, s Spec) (err error) {
	l, was := s.Limits, before.Limits
	if l.CPU+was.CPU != 0 || l.CPUWeight+was.CPUWeight != 0 || l.Memory+was.Memory != 0 {
		err = l.Bound(ctx, m.Guard().PID())
	}
	if l.IORead+l.IOWrite+was.IORead+was.IOWrite != 0 {
		var disks []string
		for i := range s.Disks {
			if device := s.DiskDevice(i); device != "" {
				disks = append(disks, device)
			}
		}
		err = errors.Join(err, l.Throttle(ctx, m.Monitor(), disks))
	}
	if l.NetRate+was.NetRate != 0 {
		for i := range s.NICs {
			err = errors.Join(err, network.SetRate(s.TapName(i), int64(l.NetRate)))
		}
	}
	if s.MaxMemory != 0 {
		err = errors.Join(err, m.Monitor().Execute(ctx, "balloon", plugObject{"value": int64(s.Memory)}, nil))
	}
	return errors.Join(err, Rule(before, s))
}

// ApplyNICRules applies the filter rules of those bridge NICs whose rules differ between before and
// s. NICs are matched by MAC address.
func Rule(before, s Spec) (err error) {
	for i, n := range s.NICs {
		for _, was := range before.NICs {
			if was.MAC == n.MAC && n.Type == NICBridge && !reflect.DeepEqual(was.Rules(), n.Rules()) {
				err = errors.Join(err, n.Rules().Apply(s.TapName(i)))
			}
		}
	}
	return err
}
