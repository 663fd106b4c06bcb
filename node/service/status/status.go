package status

import (
	"context"
	"regexp"
	"slices"
	"time"

	"vmctl/node/api"
	"vmctl/node/cluster"
	"vmctl/node/guest"
	"vmctl/node/lease"
	"vmctl/node/peerapi"
	"vmctl/node/service"
	"vmctl/node/service/membership"
	"vmctl/node/service/topology"
	"vmctl/node/service/uplinks"
	"vmctl/vm"
)

// Service reports the state of the cluster, and explains it. It implements api.StatusReporter.
type Service struct {
	service.Base
	core     *lease.Driver
	planner  *guest.StartPlanner
	host     *Host
	reporter *membership.Reporter
	uplinks  *uplinks.Advisor
	topology *topology.Service
	viewer   *Viewer
}

// New returns a Service.
func New(base service.Base, core *lease.Driver, planner *guest.StartPlanner, host *Host, reporter *membership.Reporter,
	uplinks *uplinks.Advisor, topology *topology.Service, viewer *Viewer,
) *Service {
	return &Service{Base: base, core: core, planner: planner, host: host, reporter: reporter, uplinks: uplinks, topology: topology, viewer: viewer}
}

// peerAlarmsTimeout limits the query of the peer's alarms.
const peerAlarmsTimeout = 2 * time.Second

// Standing returns the active alarms of this node and, unless localOnly is set, of a reachable
// peer.
func (s *Service) Standing(ctx context.Context, localOnly bool) []api.NodeAlarms {
	all := []api.NodeAlarms{{Node: s.Node, Alarms: s.host.Describe().Alarms}}
	if localOnly {
		return all
	}
	ctx, cancel := context.WithTimeout(ctx, peerAlarmsTimeout)
	defer cancel()
	others := cluster.AskAll(s.Peers.Reachable(), func(node string) ([]api.NodeAlarms, error) {
		return api.StandingAlarms(ctx, peerapi.Client(s.Peers, node))
	})
	return append(all, slices.Concat(others...)...)
}

// loginPrompt matches getty's prompt, with or without a host name.
var loginPrompt = regexp.MustCompile(`(?m)^(\S+ )?login: `)

// LoginStatus implements api.LoginProber.
func (s *Service) LoginStatus(ctx context.Context, guestName string) (status api.LoginStatus, err error) {
	g, err := s.OwnedGuest(guestName)
	if err != nil {
		return status, err
	}
	v, m := s.viewer.View(ctx, g), g.State().Machine()
	if m == nil || v.State != string(vm.StateRunning) {
		return api.LoginStatus{Reason: "it is " + v.State}, nil
	}
	status.Prompt = loginPrompt.Match(g.Layout.SerialOutputSinceBoot())
	if endpoint := g.Spec().SSHEndpoint(v.Addresses, true); endpoint == "" {
		status.Reason = "its address is not known yet"
	} else if status.SSH = vm.AnswersSSH(ctx, endpoint); !status.SSH {
		status.Reason = "no SSH server answers at " + endpoint
	}
	return status, nil
}

// Status returns the status summary of the node, the cluster and the guests.
func (s *Service) Status(ctx context.Context) (api.Status, error) {
	status := api.Status{Node: s.host.Describe(), VMs: s.viewer.viewAll(ctx, s.Guests.List())}
	if cluster, err := s.reporter.Cluster(ctx); err == nil {
		status.Cluster = &cluster
	}
	status.Protected, status.Summary = protectionSummary(status)
	return status, nil
}
