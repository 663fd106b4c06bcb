package lab

import (
	"context"
	"fmt"
	"log/slog"
	"path/filepath"
	"strings"
	"time"

	"vmctl/vm"
	"vmctl/vm/qmp"
)

// KillAgentAndDumpVCPUs describes where the vCPUs of a hung guest are. It kills the agent, because a
// QMP socket serves one client. The registers are read twice, which tells a loop from a halt.
func (h *Host) KillAgentAndDumpVCPUs(ctx context.Context, guestUUID string) (string, error) {
	ctx, cancel := context.WithTimeout(ctx, 10*time.Second)
	defer cancel()
	_ = h.KillAgent() // it may have exited
	layout := vm.NewLayout(h.StateDir(), filepath.Dir(h.APISocket()), h.ram, guestUUID)
	monitor, err := qmp.Dial(ctx, layout.AgentQMPSocket(), slog.New(slog.DiscardHandler))
	if err != nil {
		return "", fmt.Errorf("read the vCPUs on %s, whose guest may be frozen: %w", h.Name, err)
	}
	defer monitor.Close()
	var dump strings.Builder
	for _, command := range []string{"info status", "info registers -a", "info lapic", "info pic", "info registers -a"} {
		var output string
		if err := monitor.Execute(ctx, "human-monitor-command", map[string]string{"command-line": command}, &output); err != nil {
			return dump.String(), fmt.Errorf("read the vCPUs on %s: %s: %w", h.Name, command, err)
		}
		fmt.Fprintf(&dump, "(qemu) %s\n%s", command, strings.ReplaceAll(output, "\r", ""))
	}
	return dump.String(), nil
}
