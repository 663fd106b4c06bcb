package apply

import (
	"encoding/json"
	"slices"

	"vmctl/node/api"
	"vmctl/vm/specs"
)

// replacedPendingKeys returns the keys whose pending values a patch replaces.
func (p *planner) replacedPendingKeys(patch fields, unchanged api.SpecPreview) []string {
	if p.Pending {
		return slices.DeleteFunc(specs.ChangedKeys(unchanged.Spec, *unchanged.Next), func(key string) bool { return patch[key] == nil })
	}
	text, _ := json.Marshal(patch)
	return specs.OverriddenKeys(unchanged.Spec, *unchanged.Next, text)
}

// differencesWithPending lists how a patch changes a guest and its pending changes.
func (p *planner) differencesWithPending(patch fields, unchanged api.SpecPreview, current, wanted specs.Spec) []Difference {
	if unchanged.Next == nil {
		return specs.Differences(current, wanted)
	}
	keys := p.replacedPendingKeys(patch, unchanged)
	replaced := specs.Differences(wanted.WithKeysOf(*unchanged.Next, keys...), wanted)
	for i := range replaced {
		replaced[i].Field = "pending." + replaced[i].Field
	}
	if p.Pending {
		current = current.WithKeysOf(wanted, keys...)
	}
	return append(specs.Differences(current, wanted), replaced...)
}

// unaskedPendingChanges returns what the guest's next start changes beyond its file, and warns of it.
func (p *planner) unaskedPendingChanges(h Header, patch fields, unchanged api.SpecPreview, wanted specs.Spec, disks []specs.Disk) []Difference {
	if unchanged.Next == nil {
		return nil
	}
	next := unchanged.Next.WithKeysOf(unchanged.Spec, p.replacedPendingKeys(patch, unchanged)...)
	unasked := specs.NewPending(unchanged.Spec, next, disks).Describe(wanted)
	if len(unasked) > 0 {
		p.warn(h, "its next start makes pending changes that the file does not ask for; see `vmctl vm show %s`", wanted.Name)
	}
	return unasked
}
