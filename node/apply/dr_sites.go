package apply

import (
	"cmp"
	"context"
	"maps"
	"slices"
	"strings"

	"vmctl/node/api"
	"vmctl/node/remote"
	"vmctl/vm/specs"
)

// drSiteDocument describes a site to replicate to. What it omits stays, and so does the token.
type drSiteDocument struct {
	Header       `yaml:",inline"`
	Name         string   `yaml:"name"`
	URLs         []string `yaml:"urls"`
	Pins         []string `yaml:"pins"`
	Fingerprints []string `yaml:"fingerprints"`
	SystemCA     *bool    `yaml:"system_ca"`
	TokenFile    string   `yaml:"token_file"`
}

// drSourceDocument describes a site whose recovery points this one accepts. What it omits stays.
type drSourceDocument struct {
	Header    `yaml:",inline"`
	Name      string            `yaml:"name"`
	Node      string            `yaml:"node"`
	Pool      string            `yaml:"pool"`
	Limit     *specs.Size       `yaml:"limit"`
	KeepDays  int               `yaml:"keep_days"`
	Networks  map[string]string `yaml:"networks"`
	Pools     map[string]string `yaml:"pools"`
	TokenFile string            `yaml:"token_file"` // receives a new token
}

// planDRSites returns the sites that exist after its steps.
func (p *planner) planDRSites(documents []*drSiteDocument, existing []api.DRSite) []api.DRSite {
	client := api.DRClient{Client: p.agent}
	planned := slices.Clone(existing)
	for _, d := range documents {
		isNamed := func(site api.DRSite) bool { return site.Name == d.Name }
		current, exists := find(existing, isNamed)
		wanted := api.DRSite{Name: d.Name, Pins: listOr(d.Pins, current.Pins), SystemCA: *cmp.Or(d.SystemCA, &current.SystemCA)}
		for _, given := range listOr(d.URLs, current.URLs) {
			url, err := remote.NormalizeURL(given)
			if err != nil {
				p.refuse(d.Header, "urls: %s", api.AsError(err).Message)
			}
			wanted.URLs = append(wanted.URLs, url)
		}
		if wanted.SystemCA {
			wanted.Pins = nil
		}

		options := api.DRSiteOptions{URLs: wanted.URLs, Pins: d.Pins, Fingerprints: d.Fingerprints, SystemCA: wanted.SystemCA, Replace: exists}
		planned = slices.DeleteFunc(planned, isNamed)
		if !d.absent() {
			planned = append(planned, wanted)
		}
		if !d.absent() && !exists {
			options.Token = p.readSecret(d.Header, secretTokenFile, d.TokenFile)
		}

		p.planObject(d.Header, object{
			exists: exists, before: current, wanted: wanted,
			save: func(ctx context.Context) ([]string, error) {
				_, err := client.AddSite(ctx, d.Name, options)
				return nil, err
			},
			remove: func(ctx context.Context) error { return client.RemoveSite(ctx, d.Name) },
		})
	}
	return planned
}

// withEntries returns a mapping with the entries of a document. An empty value removes one.
func withEntries(current, given map[string]string) map[string]string {
	merged := map[string]string{}
	maps.Copy(merged, current)
	maps.Copy(merged, given)
	maps.DeleteFunc(merged, func(_, value string) bool { return value == "" })
	return merged
}

func (p *planner) planDRSource(ctx context.Context, d *drSourceDocument, existing []api.DRSource) {
	current, exists := find(existing, func(source api.DRSource) bool { return source.Name == d.Name })
	current.UsedBytes = nil
	wanted := api.DRSource{
		Name: d.Name, Node: cmp.Or(d.Node, current.Node, p.status.Node.Name), Pool: cmp.Or(d.Pool, current.Pool), LimitBytes: current.LimitBytes,
		KeepDays: cmp.Or(d.KeepDays, current.KeepDays), Networks: withEntries(current.Networks, d.Networks), Pools: withEntries(current.Pools, d.Pools),
	}
	if d.Limit != nil {
		wanted.LimitBytes = int64(*d.Limit)
	}

	agent := p.agent
	switch {
	case d.absent():
	case exists && (wanted.Node != current.Node || wanted.Pool != current.Pool):
		p.refuse(d.Header, "its points are in pool %s of node %s, and cannot move", current.Pool, current.Node)
	case exists:
	case !slices.Contains(p.nodes, wanted.Node):
		p.refuse(d.Header, "no node is named %.70q; the site has %s", wanted.Node, strings.Join(p.nodes, " and "))
	case d.Pool != "" && d.Pool != specs.LocalPool && !p.pools[d.Pool]:
		p.refuse(d.Header, "no pool is named %.70q", d.Pool)
	default:
		p.checkNewTokenFile(d.Header, d.TokenFile)
		var err error
		agent, err = p.agent.OnNode(ctx, wanted.Node)
		if !p.accepted(d.Header, err) {
			return
		}
	}

	client := api.DRClient{Client: agent}
	options := api.DRAcceptOptions{Pool: d.Pool, LimitBytes: &wanted.LimitBytes, KeepDays: d.KeepDays, Networks: d.Networks, Pools: d.Pools}
	p.planObject(d.Header, object{
		exists: exists, before: current, wanted: wanted,
		save: func(ctx context.Context) (warnings []string, err error) {
			accept := func(ctx context.Context) (token string, _ error) {
				source, err := client.Accept(ctx, d.Name, options)
				warnings = source.Warnings
				return source.Token, err
			}
			if exists {
				_, err = accept(ctx)
			} else {
				err = writeNewToken(ctx, d.TokenFile, accept)
			}
			return warnings, err
		},
		remove: func(ctx context.Context) error { return client.RemoveSite(ctx, d.Name) },
	})
}
