package apply

import (
	"cmp"
	"context"
	"slices"
	"strings"

	"vmctl/ha"
	"vmctl/node/api"
	"vmctl/vm/parse"
	"vmctl/vm/specs"
)

// clusterDocument describes the settings of the cluster. What it omits stays.
type clusterDocument struct {
	Header         `yaml:",inline"`
	Lease          string `yaml:"lease"`
	ReprotectAfter string `yaml:"reprotect_after"`
	Mode           string `yaml:"mode"`
	Bias           string `yaml:"bias"`
	FenceDelay     string `yaml:"fence_delay"`
	AutoBalance    *bool  `yaml:"auto_balance"`
}

// monitoringDocument has the shared sections of the config file, which the agent checks.
type monitoringDocument struct {
	Header     `yaml:",inline"`
	Notify     []map[string]any `yaml:"notify"`
	Thresholds map[string]any   `yaml:"thresholds"`
}

// serviceDocument describes a virtual IP. What it omits stays.
type serviceDocument struct {
	Header  `yaml:",inline"`
	Name    string   `yaml:"name"`
	Address string   `yaml:"address"`
	Gateway string   `yaml:"gateway"`
	Bridge  string   `yaml:"bridge"`
	Ports   []int    `yaml:"ports"`
	To      []string `yaml:"to"`
	Check   string   `yaml:"check"`
}

// object is what a document describes, as it is and as it should be.
type object struct {
	exists         bool
	before, wanted any
	save           step
	remove         func(context.Context) error
}

// planObject adds the step that an object needs, if any.
func (p *planner) planObject(h Header, o object) {
	if h.absent() {
		if o.exists {
			p.add(h, Change{Action: Remove, run: func(ctx context.Context) ([]string, error) { return nil, o.remove(ctx) }})
		}
		return
	}

	differences := specs.Differences(o.before, o.wanted)
	if !o.exists || len(differences) > 0 {
		p.add(h, Change{Action: createOrUpdate(o.exists), Differences: differences, run: o.save})
	}
}

// find returns the first element that matches, or the zero value.
func find[T any](list []T, matches func(T) bool) (found T, exists bool) {
	i := slices.IndexFunc(list, matches)
	if i < 0 {
		return found, false
	}
	return list[i], true
}

// listOr returns current if a document omits a list.
func listOr[T any](given, current []T) []T {
	if given == nil {
		return current
	}
	return given
}

// seconds returns current if a document omits a duration, or has a mistake in it.
func (p *planner) seconds(h Header, key, given string, current float64) float64 {
	if given == "" {
		return current
	}

	span, err := parse.Duration(given)
	if err != nil {
		p.refuse(h, "%s: %v", key, err)
		return current
	}
	return span.Seconds()
}

func (p *planner) planCluster(ctx context.Context, desired *Desired) error {
	for _, d := range desired.clusters {
		if p.status.Cluster == nil {
			p.refuse(d.Header, "this node is in no cluster; first run `vmctl cluster init`")
			continue
		}

		p.planTiming(d, *p.status.Cluster)
		p.planMode(d, *p.status.Cluster)
		if d.AutoBalance == nil {
			continue
		}

		client := api.LoadClient{Client: p.agent}
		current, err := client.Balance(ctx, nil)
		if err != nil {
			return err
		}
		p.planSetting(d.Header, fields{"auto_balance": current.Auto}, fields{"auto_balance": *d.AutoBalance}, func(ctx context.Context) ([]string, error) {
			_, err := client.Balance(ctx, d.AutoBalance)
			return nil, err
		})
	}
	return nil
}

func (p *planner) planSetting(h Header, before, wanted fields, save step) {
	p.planObject(h, object{exists: true, before: before, wanted: wanted, save: save})
}

func (p *planner) planTiming(d *clusterDocument, current api.Cluster) {
	lease := p.seconds(d.Header, "lease", d.Lease, current.LeaseSeconds)
	p.planSetting(d.Header, fields{"lease_seconds": current.LeaseSeconds}, fields{"lease_seconds": lease}, func(ctx context.Context) ([]string, error) {
		cluster, err := p.agent.SetLease(ctx, lease)
		return cluster.Warnings, err
	})

	if d.ReprotectAfter != "" && !current.Grown {
		p.refuse(d.Header, "reprotect_after needs a grown cluster; remove it, or first run `vmctl cluster grow`")
		return
	}
	after := p.seconds(d.Header, "reprotect_after", d.ReprotectAfter, current.ReprotectAfterSeconds)
	before := fields{"reprotect_after_seconds": current.ReprotectAfterSeconds}
	p.planSetting(d.Header, before, fields{"reprotect_after_seconds": after}, func(ctx context.Context) ([]string, error) {
		cluster, err := p.agent.SetClusterOptions(ctx, api.ClusterOptions{ReprotectAfterSeconds: after})
		return cluster.Warnings, err
	})
}

func (p *planner) planMode(d *clusterDocument, current api.Cluster) {
	before := api.ModeChange{Mode: current.Mode, Bias: current.Bias, DelaySeconds: current.FenceDelaySeconds}
	wanted := api.ModeChange{Mode: cmp.Or(d.Mode, current.Mode)}
	mode := ha.TiebreakerMode(wanted.Mode)
	switch mode {
	case ha.ModePreferredNode:
		wanted.Bias = cmp.Or(d.Bias, current.Bias)
	case ha.ModeFence:
		wanted.DelaySeconds = p.seconds(d.Header, "fence_delay", d.FenceDelay, current.FenceDelaySeconds)
	}

	switch {
	case (d.Bias != "" && mode != ha.ModePreferredNode) || (d.FenceDelay != "" && mode != ha.ModeFence):
		p.refuse(d.Header, "use bias only with the mode bias, and fence_delay only with the mode fence")
	case wanted == before || d.Mode+d.Bias+d.FenceDelay == "":
	case current.Grown || !slices.Contains([]ha.TiebreakerMode{ha.ModeNone, ha.ModeFence, ha.ModePreferredNode}, mode):
		p.refuse(d.Header, "mode %.40q: a pair can have none, fence or bias; `vmctl witness add` sets the mode witness", wanted.Mode)
	case mode == ha.ModePreferredNode && !slices.Contains(p.nodes, wanted.Bias):
		p.refuse(d.Header, "bias: no node is named %.70q; the site has %s", wanted.Bias, strings.Join(p.nodes, " and "))
	default:
		p.planObject(d.Header, object{exists: true, before: before, wanted: wanted, save: func(ctx context.Context) ([]string, error) {
			cluster, err := p.agent.SetMode(ctx, wanted)
			return cluster.Warnings, err
		}})
	}
}

func (p *planner) planMonitoring(ctx context.Context, desired *Desired) error {
	for _, d := range desired.monitoring {
		change := api.MonitoringChange{DryRun: true}
		if !d.absent() {
			change.Monitoring = api.Monitoring{Notify: d.Notify, Thresholds: d.Thresholds}
		}
		preview, err := p.agent.SetMonitoring(ctx, change)
		if !p.accepted(d.Header, err) {
			continue
		}

		for _, text := range preview.Warnings {
			p.warn(d.Header, "%s", text)
		}
		if !preview.Changed {
			continue
		}
		change.DryRun = false
		p.add(d.Header, Change{Action: Update, Differences: specs.Differences(preview.Before, preview.After), run: func(ctx context.Context) ([]string, error) {
			_, err := p.agent.SetMonitoring(ctx, change)
			return nil, err
		}})
	}
	return nil
}

func (p *planner) planServices(ctx context.Context, desired *Desired) error {
	if len(desired.services) == 0 {
		return nil
	}
	client := api.LoadClient{Client: p.agent}
	existing, err := client.Services(ctx)
	if err != nil {
		return err
	}

	for _, d := range desired.services {
		current, exists := find(existing, func(s api.LoadBalancedService) bool { return s.Name == d.Name })
		current.Node, current.Healthy, current.Problem = "", nil, ""
		wanted := api.LoadBalancedService{
			Name: d.Name, Address: cmp.Or(d.Address, current.Address), Gateway: cmp.Or(d.Gateway, current.Gateway), Bridge: cmp.Or(d.Bridge, current.Bridge),
			Ports: listOr(d.Ports, current.Ports), To: listOr(d.To, current.To), Check: cmp.Or(d.Check, current.Check),
		}
		isIncomplete := wanted.Address == "" || wanted.Bridge == "" || len(wanted.Ports) == 0 || len(wanted.To) == 0
		if isIncomplete && !d.absent() {
			p.refuse(d.Header, "give address, bridge, ports and to")
			continue
		}

		p.planObject(d.Header, object{
			exists: exists, before: current, wanted: wanted,
			save: func(ctx context.Context) ([]string, error) {
				_, err := client.SetService(ctx, wanted)
				return nil, err
			},
			remove: func(ctx context.Context) error { return client.RemoveService(ctx, d.Name) },
		})
	}
	return nil
}
