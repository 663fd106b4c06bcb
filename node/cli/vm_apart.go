package cli

import (
	"context"
	"fmt"
	"slices"

	"vmctl/node/api"
)

// unknownApart warns of names that a guest is kept apart from, and that no guest has. They are not
// refused: the other one may be made next.
func unknownApart(ctx context.Context, agent *api.Client, v api.VM) (warnings []string) {
	spec, _ := v.Spec.(map[string]any)
	recovery, _ := spec["recovery"].(map[string]any)
	names, _ := recovery["apart_from"].([]any)
	if len(names) == 0 {
		return nil
	}
	guests, err := agent.VMs(ctx)
	if err != nil { // what was asked for is done
		return nil
	}
	for _, name := range names {
		if !slices.ContainsFunc(guests, func(g api.VM) bool { return g.Name == name }) {
			warnings = append(warnings, fmt.Sprintf("%s is kept apart from %s, but no guest has that name; `vmctl vm ls` lists them", v.Name, name))
		}
	}
	return warnings
}
