package main

import (
	"context"
	"errors"
	"fmt"
	"os/exec"
	"strconv"
	"strings"
)

// strike cuts the owner's power, or its links to the peer and the witness.
func (p *pair) strike(ctx context.Context, partition bool) error {
	if !partition {
		return errors.Join(p.owner.UnplugNetwork(ctx), p.owner.PowerCut(ctx)) // its kernel falls silent with its processes
	}
	return errors.Join(p.lab.Partition(ctx, p.lab.Witness, p.owner), p.lab.Partition(ctx, p.peer, p.owner))
}

func (p *pair) repair(ctx context.Context, partition bool) error {
	if partition {
		return p.lab.HealFaults(ctx)
	}
	return p.owner.PowerOn(ctx)
}

// framesFromOldCopy returns how many frames the guest's tap on the former owner has passed, or 0 if that host is off.
func (p *pair) framesFromOldCopy(ctx context.Context, partition bool) (int, error) {
	if !partition {
		return 0, nil
	}
	taps, err := p.owner.TapDevices(ctx)
	if err != nil || len(taps) != 1 {
		return 0, errors.Join(fmt.Errorf("the former owner has the taps %q, want one", taps), err)
	}
	out, err := exec.CommandContext(ctx, "ip", "netns", "exec", p.owner.NetNamespace(), "cat", "/sys/class/net/"+taps[0]+"/statistics/rx_packets").Output()
	if err != nil {
		return 0, fmt.Errorf("count the frames of %s: %w", taps[0], err)
	}
	return strconv.Atoi(strings.TrimSpace(string(out)))
}
