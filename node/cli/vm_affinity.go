package cli

import (
	"context"
	"fmt"
	"slices"

	"vmctl/node/api"
)

// antiAffinityWarnings returns a warning for each --anti-affinity name that matches no guest. Unknown
// names are not an error, because that guest may be created next.
func antiAffinityWarnings(ctx context.Context, agent *api.Client, v api.VM) (warnings []string) {
	spec, _ := v.Spec.(map[string]any)
	recovery, _ := spec["recovery"].(map[string]any)
	names, _ := recovery["apart_from"].([]any)
	if len(names) == 0 {
		return nil
	}
	guests, err := agent.VMs(ctx)
	if err != nil { // ignore the error: the guest has already been created or changed
		return nil
	}
	for _, name := range names {
		if !slices.ContainsFunc(guests, func(g api.VM) bool { return g.Name == name }) {
			warnings = append(warnings, fmt.Sprintf("%s is kept apart from %s, but no guest has that name; `vmctl vm ls` lists them", v.Name, name))
		}
	}
	return warnings
}
