package lab

import (
	"context"
	"encoding/json"
	"fmt"
	"os/exec"

	"vmctl/node/api"
)

// GuestFramesSent returns how many frames the guests on the host have sent through the taps that exist now.
func (h *Host) GuestFramesSent(ctx context.Context) (frames uint64, _ error) {
	var taps []struct {
		Stats64 struct{ RX struct{ Packets uint64 } }
	}
	out, err := exec.CommandContext(ctx, "ip", "-n", h.ns, "-json", "-statistics", "link", "show", "type", "tun").Output()
	if err == nil {
		err = json.Unmarshal(out, &taps)
	}
	if err != nil {
		return 0, fmt.Errorf("read the counters of the taps on %s: %w", h.Name, err)
	}
	for _, tap := range taps {
		frames += tap.Stats64.RX.Packets
	}
	return frames, nil
}

// FastFailoverInForce is a WaitForGuestState condition: the guest would fail over fast, to a standby QEMU.
func FastFailoverInForce(v api.VM) error {
	if !v.Protection.FastFailoverInForce {
		return fmt.Errorf("fast failover is not in force: %s", v.Protection.FastFailoverReason)
	}
	return StandbyQEMUReady(v)
}
