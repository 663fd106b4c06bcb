package apply

import (
	"cmp"
	"context"
	"slices"

	"vmctl/node/api"
	"vmctl/vm/parse"
	"vmctl/vm/specs"
)

// drDocument describes a guest's replication to another site. What it omits stays.
type drDocument struct {
	Header        `yaml:",inline"`
	VM            string      `yaml:"vm"`
	To            string      `yaml:"to"`
	RPO           string      `yaml:"rpo"`
	Rate          *specs.Size `yaml:"rate"`
	IfUnreachable string      `yaml:"if_unreachable"`
}

func (p *planner) planDR(ctx context.Context, desired *Desired) error {
	if len(desired.replications)+len(desired.drSites)+len(desired.drSources) == 0 {
		return nil
	}
	client := api.DRClient{Client: p.agent}
	status, err := client.Status(ctx)
	if err != nil {
		return err
	}
	for _, d := range desired.drSources {
		p.planDRSource(ctx, d, status.Sources)
	}
	sites := p.planDRSites(desired.drSites, status.Sites)
	for _, d := range desired.replications {
		var current api.DRGuest
		for _, g := range status.Guests {
			switch {
			case g.VM != d.VM || g.IfUnreachable == "":
			case d.absent():
				p.add(d.Header, Change{Action: Remove, Reason: "its recovery points stay", run: func(ctx context.Context) ([]string, error) {
					return nil, client.Disable(ctx, g.UUID, api.DRDisableOptions{})
				}})
			case g.UUID == p.guests[d.VM].UUID: // a removed guest may have had the name
				current = g
			}
		}
		if !d.absent() {
			p.planReplication(d, current, sites)
		}
	}
	return nil
}

func (p *planner) planReplication(d *drDocument, current api.DRGuest, sites []api.DRSite) {
	options := api.DREnableOptions{
		Site: cmp.Or(d.To, current.Site), RPOSeconds: cmp.Or(current.RPOSeconds, api.DefaultRPO.Seconds()), Rate: new(current.Rate),
		IfUnreachable: cmp.Or(d.IfUnreachable, current.IfUnreachable, api.DRWait),
	}
	if d.Rate != nil {
		*options.Rate = int64(*d.Rate)
	}
	if d.RPO != "" {
		rpo, err := parse.Duration(d.RPO)
		if options.RPOSeconds = rpo.Seconds(); err != nil {
			p.refuse(d.Header, "rpo: %v", err)
			return
		}
	}
	_, hasGuest := p.guests[d.VM]
	differences := specs.Differences(
		fields{"to": current.Site, "rpo_seconds": current.RPOSeconds, "rate": specs.Size(current.Rate), "if_unreachable": current.IfUnreachable},
		fields{"to": options.Site, "rpo_seconds": options.RPOSeconds, "rate": specs.Size(*options.Rate), "if_unreachable": options.IfUnreachable})
	switch err := options.Check(); {
	case !hasGuest:
		p.refuse(d.Header, "no guest is named %q", d.VM)
	case !slices.ContainsFunc(sites, func(site api.DRSite) bool { return site.Name == options.Site }):
		p.refuse(d.Header, "to: no site is named %q; add it with `vmctl dr site add`, or by a document of the kind dr-site", options.Site)
	case current.Site != "" && current.Site != options.Site:
		p.refuse(d.Header, "it is replicated with site %s; end that first", current.Site)
	case err != nil:
		p.refuse(d.Header, "%s", api.AsError(err).Message)
	case len(differences) > 0:
		p.add(d.Header, Change{Action: createOrUpdate(current.VM != ""), Differences: differences, run: func(ctx context.Context) ([]string, error) {
			_, err := api.DRClient{Client: p.agent}.Enable(ctx, d.VM, options)
			return nil, err
		}})
	}
}
