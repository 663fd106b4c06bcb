package kmod

import (
	"bytes"
	"context"
	"fmt"
	"os"
	"os/exec"
	"slices"
	"strings"
)

// Load loads the modules that are not loaded yet. If this process may not, it asks systemd.
func Load(ctx context.Context, modules ...string) error {
	var missing, units []string
	for _, module := range modules {
		// Some versions of modprobe@.service turn a hyphen into a slash.
		if module = strings.ReplaceAll(module, "-", "_"); !isLoaded(module) {
			missing, units = append(missing, module), append(units, "modprobe@"+module+".service")
		}
	}
	if len(missing) == 0 {
		return nil
	}
	out, err := exec.CommandContext(ctx, "modprobe", append([]string{"--all"}, missing...)...).CombinedOutput()
	if err == nil {
		return nil
	}
	_ = exec.CommandContext(ctx, "systemctl", append([]string{"start"}, units...)...).Run() // the unit succeeds even if modprobe fails
	if missing = slices.DeleteFunc(missing, isLoaded); len(missing) == 0 {
		return nil
	}
	return fmt.Errorf("load the kernel module %s: %w: %s; load it, and list it in /etc/modules-load.d",
		strings.Join(missing, " and "), err, bytes.TrimSpace(out))
}

func isLoaded(module string) bool {
	_, err := os.Stat("/sys/module/" + module)
	return err == nil
}
