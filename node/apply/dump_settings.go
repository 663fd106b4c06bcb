package apply

import (
	"context"
	"slices"

	"vmctl/ha"
	"vmctl/node/api"
	"vmctl/node/web"
	"vmctl/vm/specs"
)

func (d *dumper) addCluster(ctx context.Context) error {
	cluster := d.cluster
	if cluster == nil {
		return nil
	}
	balance, err := api.LoadClient{Client: d.agent}.Balance(ctx, nil)
	if err != nil {
		return err
	}

	document := clusterDocument{
		Header: Header{Kind: kindCluster}, Lease: durationText(cluster.LeaseSeconds), ReprotectAfter: durationText(cluster.ReprotectAfterSeconds),
		AutoBalance: &balance.Auto,
	}
	// The file of a site without a tiebreaker must not take a new site's witness away.
	if mode := ha.TiebreakerMode(cluster.Mode); mode == ha.ModeFence || mode == ha.ModePreferredNode {
		document.Mode = cluster.Mode
		document.Bias = cluster.Bias
		document.FenceDelay = durationText(cluster.FenceDelaySeconds)
	}
	d.add(document.Header, document, idSettings)
	return nil
}

func (d *dumper) addMonitoring(ctx context.Context) error {
	settings, err := d.agent.Monitoring(ctx)
	if err != nil && api.AsError(err).Code == api.NotFound {
		d.warn(kindMonitoring, idSettings, "the notifications and thresholds are left out, because the agent is older than this command")
		return nil
	}
	if err != nil || len(settings.Notify)+len(settings.Thresholds) == 0 {
		return err
	}

	document := monitoringDocument{Header: Header{Kind: kindMonitoring}, Notify: settings.Notify, Thresholds: settings.Thresholds}
	for _, key := range []string{"webhook", "secret_file"} {
		if slices.ContainsFunc(settings.Notify, func(target map[string]any) bool { return target[key] != nil }) {
			document.NeedsSecrets = append(document.NeedsSecrets, "notify."+key)
		}
	}
	d.add(document.Header, document, idSettings)
	return nil
}

func (d *dumper) addServices(ctx context.Context) error {
	services, err := api.LoadClient{Client: d.agent}.Services(ctx)
	for _, s := range services {
		document := serviceDocument{
			Header: Header{Kind: kindService}, Name: s.Name, Address: s.Address, Gateway: s.Gateway, Bridge: s.Bridge, Ports: s.Ports, To: s.To, Check: s.Check,
		}
		d.add(document.Header, document, s.Name)
	}
	return err
}

func (d *dumper) addAccounts(ctx context.Context) error {
	accounts, err := api.AccessClient{Client: d.agent}.Accounts(ctx)
	for _, account := range accounts {
		document := accountDocument{Name: account.Name, Role: web.RoleDisplayName(account.Role), Expires: expiryText(account), TOTP: account.TOTP}
		document.Header = Header{Kind: kindToken, NeedsSecrets: []string{secretTokenFile}}
		if account.User {
			document.Header = Header{Kind: kindUser, NeedsSecrets: []string{secretPasswordFile}}
		}
		if account.TOTP {
			d.warn(kindUser, account.Name, "on a new site, add the second factor again with `vmctl console user %s --totp`", account.Name)
		}
		d.add(document.Header, document, account.Name)
	}
	return err
}

func (d *dumper) addSSO(ctx context.Context) error {
	sso, err := api.AccessClient{Client: d.agent}.SSO(ctx)
	if err != nil || sso.Issuer == "" {
		return err
	}

	document := ssoDocument{
		Header: Header{Kind: kindSSO, NeedsSecrets: []string{secretClientFile}}, Issuer: sso.Issuer, ClientID: sso.ClientID, Roles: map[string][]string{},
		GroupsClaim: sso.GroupsClaim, Scopes: sso.Scopes, CA: sso.CA, DeviceFlow: sso.DeviceFlow, TrustAddresses: sso.TrustAddresses,
	}
	for _, mapped := range sso.Roles {
		role := web.RoleDisplayName(mapped.Role)
		document.Roles[role] = append(document.Roles[role], mapped.Group)
	}
	d.add(document.Header, document, idProvider)
	return nil
}

func (d *dumper) addDRSites(status api.DRStatus) {
	for _, site := range status.Sites {
		document := drSiteDocument{Header: Header{Kind: kindDRSite, NeedsSecrets: []string{secretTokenFile}}, Name: site.Name, URLs: site.URLs, Pins: site.Pins}
		if site.SystemCA {
			document.SystemCA = new(true)
		}
		d.add(document.Header, document, site.Name)
	}

	for _, source := range status.Sources {
		document := drSourceDocument{
			Header: Header{Kind: kindDRSource, NeedsSecrets: []string{secretTokenFile}}, Name: source.Name, Node: source.Node, Pool: source.Pool,
			KeepDays: source.KeepDays, Networks: source.Networks, Pools: source.Pools,
		}
		if source.LimitBytes > 0 {
			document.Limit = new(specs.Size(source.LimitBytes))
		}
		d.add(document.Header, document, source.Name)
	}
}
