package apply

import (
	"cmp"
	"context"
	"maps"
	"path/filepath"
	"slices"
	"strings"

	"vmctl/node/api"
	"vmctl/node/pool"
	"vmctl/vm/hostdev"
	"vmctl/vm/specs"
)

// locations returns a document's location on each node that it covers.
func (p *planner) locations(h Header, where perNode) map[string]string {
	on := map[string]string{}
	for _, node := range p.nodes {
		if location := cmp.Or(where.On[node], where.Location); location != "" {
			on[node] = location
		}
	}
	for _, node := range slices.Sorted(maps.Keys(where.On)) {
		if !slices.Contains(p.nodes, node) {
			p.refuse(h, "no node is named %q; the site has %s", node, strings.Join(p.nodes, " and "))
			return nil
		}
	}
	if len(on) == 0 && !h.absent() {
		p.refuse(h, "give `location` for all nodes, or `on` with a location for each")
	}
	return on
}

func (p *planner) planPools(ctx context.Context, desired *Desired) error {
	existing, err := p.agent.Pools(ctx)
	if err != nil {
		return err
	}
	counts := map[string]int{} // by node; a plan removes pools only at its end
	for _, known := range existing {
		p.pools[known.Name] = true
		if known.Name != specs.LocalPool {
			counts[known.Node]++
		}
	}
	defaults, names := map[string]string{}, map[[2]string]string{}
	for _, d := range desired.pools {
		p.pools[d.id] = !d.absent()
		on := p.locations(d.Header, d.Where)
		for _, node := range p.nodes {
			if on[node] == "" && len(on) > 0 {
				continue
			}
			if d.Default != nil && *d.Default && !d.absent() {
				if other := defaults[node]; other != "" {
					p.refuse(d.Header, "pool %s is the default of node %s too", other, node)
				}
				defaults[node] = d.id
			}
			var current *api.Pool
			if i := slices.IndexFunc(existing, func(pool api.Pool) bool { return pool.Name == d.id && pool.Node == node }); i >= 0 {
				current = &existing[i]
			}
			if current == nil && on[node] != "" && !d.absent() {
				if counts[node]++; counts[node] == pool.MaxPools+1 {
					p.refuse(d.Header, "node %s would have more than %d pools, which is the limit", node, pool.MaxPools)
				}
			}
			if location := [2]string{node, filepath.Clean(on[node])}; on[node] != "" && !d.absent() {
				if other := names[location]; other != "" {
					p.refuse(d.Header, "pool %s is %s on node %s too", other, on[node], node)
				}
				names[location] = d.id
			}
			if on[node] != "" || d.absent() {
				p.planPool(ctx, d, node, on[node], current)
			}
		}
	}
	return nil
}

func (p *planner) planPool(ctx context.Context, d *poolDocument, node, location string, current *api.Pool) {
	if path, isDirectory := strings.CutPrefix(location, "dir:"); isDirectory {
		location = "dir:" + filepath.Clean(path)
	}
	var before api.PoolOptions
	change := Change{Action: Create, Node: node}
	if current != nil {
		change.Action, before = Update, api.PoolOptions{Location: current.Location, Shared: current.Shared, Default: current.Default}
	}
	wanted := api.PoolOptions{Location: location, Shared: d.Shared || before.Shared, Default: *cmp.Or(d.Default, &before.Default)}
	if d.absent() && current == nil || !d.absent() && wanted == before {
		return
	}
	agent, err := p.agent.OnNode(ctx, node)
	if !p.accepted(d.Header, err) {
		return
	}
	if d.absent() {
		p.add(d.Header, Change{Action: Remove, Node: node, run: func(ctx context.Context) ([]string, error) { return nil, agent.RemovePool(ctx, d.id) }})
		return
	}
	check := wanted
	check.Name, check.DryRun = d.id, true
	canonical, err := agent.AddPool(ctx, check)
	if wanted.Location, wanted.Shared = canonical.Location, canonical.Shared; !p.accepted(d.Header, err) || wanted == before {
		return
	}
	change.Differences = specs.Differences(before, wanted)
	change.run = func(ctx context.Context) ([]string, error) {
		wanted.Name = d.id
		pool, err := agent.AddPool(ctx, wanted)
		if last := p.nodes[len(p.nodes)-1]; node != last && d.Where.On[last]+d.Where.Location != "" {
			return nil, err // the warnings are about the node that comes next
		}
		return pool.Warnings, err
	}
	p.add(d.Header, change)
}

func (p *planner) planDevices(ctx context.Context, desired *Desired) error {
	existing, err := p.agent.HostDevices(ctx)
	if err != nil {
		return err
	}
	for _, device := range existing {
		p.devices[device.Name] = device
	}
	names := map[[2]string]string{} // by node and location
	for _, d := range desired.devices {
		current, exists := p.devices[d.id]
		if d.absent() {
			if delete(p.devices, d.id); current.VM != "" && !desired.removesGuest(current.VM) {
				p.refuse(d.Header, "guest %s has it; run `vmctl vm set %s --remove-device %s`", current.VM, current.VM, d.id)
			} else if exists {
				p.add(d.Header, Change{Action: Remove, run: func(ctx context.Context) ([]string, error) { return nil, p.agent.RemoveHostDevice(ctx, d.id) }})
			}
			continue
		}
		before, wanted := map[string]string{}, p.locations(d.Header, d.Where)
		for _, m := range current.Mappings {
			if wanted[m.Node] != "" {
				before[m.Node] = m.Location
			}
		}
		for node, text := range wanted {
			if location, err := hostdev.Parse(text); err == nil { // otherwise the agent reports the mistake
				wanted[node], current.Type = location.String(), string(location.Type)
			}
			if other := names[[2]string{node, wanted[node]}]; other != "" {
				p.refuse(d.Header, "device %s is %s on node %s too", other, wanted[node], node)
			}
			names[[2]string{node, wanted[node]}] = d.id
		}
		if p.devices[d.id] = current; maps.Equal(before, wanted) {
			continue
		}
		planned, err := p.agent.AddHostDevice(ctx, api.HostDeviceOptions{Name: d.id, On: wanted, Force: d.Force, DryRun: true})
		if !p.accepted(d.Header, err) {
			continue
		}
		for i, m := range planned.Mappings {
			if old := mappingOn(current, m.Node); old.Location == m.Location { // the agent checks only new locations
				planned.Mappings[i] = old
			}
		}
		p.devices[d.id] = planned
		differences := specs.Differences(fields{"on": before}, fields{"on": wanted})
		p.add(d.Header, Change{Action: createOrUpdate(exists), Differences: differences, run: func(ctx context.Context) ([]string, error) {
			device, err := p.agent.AddHostDevice(ctx, api.HostDeviceOptions{Name: d.id, On: wanted, Force: d.Force})
			return device.Warnings, err
		}})
	}
	return nil
}

func mappingOn(device api.HostDevice, node string) api.DeviceMapping {
	if i := slices.IndexFunc(device.Mappings, func(m api.DeviceMapping) bool { return m.Node == node }); i >= 0 {
		return device.Mappings[i]
	}
	return api.DeviceMapping{Problem: "the node has no mapping for it"}
}

func createOrUpdate(exists bool) Action {
	if exists {
		return Update
	}
	return Create
}
