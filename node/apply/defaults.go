package apply

import (
	"cmp"
	"encoding/json"

	"vmctl/vm/specs"
)

// inheritDefaults gives each guest the settings of the defaults without a name, then of those that it names, and then its own.
func (d *Desired) inheritDefaults() {
	for _, g := range d.guests {
		merged, state, inherits := fields{}, "", false
		for _, name := range append([]string{""}, g.Defaults...) {
			if defaults := d.defaults[name]; defaults != nil {
				merged, state, inherits = mergeFields(merged, defaults.fields), cmp.Or(defaults.State, state), true
			} else if name != "" {
				d.problems.add(g.Header, "guest %s: no defaults are named %.70q", g.Name, name)
			}
		}
		if !inherits {
			continue
		}
		g.fields, g.State = toFields(mergeFields(merged, g.fields)), cmp.Or(g.State, state) // a copy, because planning edits the lists
		text, _ := json.Marshal(g.fields)
		var err error
		if g.Spec, err = specs.ParseSpec(text); err != nil {
			d.problems.add(g.Header, "with its defaults: %v", err)
		}
	}
}

// mergeFields merges mappings key by key. A list of over replaces that of base.
func mergeFields(base, over fields) fields {
	merged := overlay(base, over)
	for key, value := range over {
		if inner, isMapping := value.(fields); isMapping {
			inherited, _ := base[key].(fields)
			merged[key] = mergeFields(inherited, inner)
		}
	}
	return merged
}
