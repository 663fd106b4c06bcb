package agenttest

import (
	"net"

	"vmctl/node/api"
)

// These are the names by which the sites of AddSecondSite know each other. SecondSite is also the name of its host.
const (
	HomeSite   = "shop"
	SecondSite = "hq"
)

// AddSecondSite starts a host outside the cluster, which accepts the cluster's guests for disaster recovery.
func (s *Site) AddSecondSite() {
	s.T.Helper()
	ctx := s.T.Context()
	hq := s.newAgent(SecondSite)
	s.Second = hq
	s.Start(SecondSite)

	addr := net.JoinHostPort(SecondSite, "7443")
	link, err := api.AccessClient{Client: hq.Client}.Enable(ctx, api.ConsoleOptions{Listen: addr})
	s.Must(err)
	source, err := hq.DR().Accept(ctx, HomeSite, api.DRAcceptOptions{})
	s.Must(err)

	options := api.DRSiteOptions{URLs: []string{addr}, Fingerprints: []string{link.Fingerprint}, Token: source.Token}
	_, err = s.A.DR().AddSite(ctx, SecondSite, options)
	s.Must(err)
}

// DR returns a client for the commands of `vmctl dr`.
func (n *Agent) DR() api.DRClient { return api.DRClient{Client: n.Client} }
