package lab

import (
	"context"
	"fmt"
	"os/exec"
	"strings"
)

// RecreateBridge deletes and recreates a host's bridge, as restarting its network service would.
func RecreateBridge(ctx context.Context, h *Host) error {
	return runScript(ctx, []string{
		"ip -n " + h.ns + " link del br0",
		"ip -n " + h.ns + " link add br0 type bridge stp_state 0 forward_delay 0",
		"ip -n " + h.ns + " link set eth0 master br0 up",
		"ip -n " + h.ns + " addr add " + h.Addr + subnetSuffix + " dev br0",
		"ip -n " + h.ns + " link set br0 up",
	})
}

// CheckGuestOnBridge fails unless a guest's NIC is attached to the host's bridge.
func CheckGuestOnBridge(ctx context.Context, h *Host) error {
	out, err := exec.CommandContext(ctx, "ip", "-n", h.ns, "-o", "link", "show", "master", "br0").Output()
	if err == nil && !strings.Contains(string(out), ": vmc") {
		err = fmt.Errorf("on %s no guest is on the bridge: %s", h.Name, out)
	}
	return err
}
