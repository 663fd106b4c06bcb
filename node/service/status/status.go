package status

import (
	"cmp"
	"context"
	"errors"
	"iter"
	"regexp"
	"slices"
	"sync"
	"sync/atomic"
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

	failovers failoverLog
	protected atomic.Pointer[map[string]bool] // by UUID, as WatchProtection last found
}

// New returns a Service.
func New(base service.Base, core *lease.Driver, planner *guest.StartPlanner, host *Host, reporter *membership.Reporter,
	uplinks *uplinks.Advisor, topology *topology.Service, viewer *Viewer,
) *Service {
	return &Service{Base: base, core: core, planner: planner, host: host, reporter: reporter, uplinks: uplinks, topology: topology, viewer: viewer}
}

// peerAlarmsTimeout limits the query of the other nodes' alarms.
const peerAlarmsTimeout = 2 * time.Second

// Standing returns the active alarms of this node and, unless localOnly is set, of the reachable
// other nodes.
func (s *Service) Standing(ctx context.Context, localOnly bool) []api.NodeAlarms {
	all := []api.NodeAlarms{{Node: s.Node, Alarms: s.host.describe().Alarms}}
	if localOnly {
		return all
	}
	ctx, cancel := context.WithTimeout(ctx, peerAlarmsTimeout)
	defer cancel()
	others := cluster.AskAll(s.Peers.Reachable(), func(node string) ([]api.NodeAlarms, error) {
		peer := peerapi.Client(s.Peers, node)
		defer peer.Close()
		return api.StandingAlarms(ctx, peer)
	})
	return append(all, slices.Concat(others...)...)
}

// loginPrompt matches getty's prompt, with or without a host name.
var loginPrompt = regexp.MustCompile(`(?m)^(\S+ )?login: `)

// LoginStatus implements api.StatusReporter.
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
	status := api.Status{Node: s.host.describe(), VMs: s.viewer.viewAll(ctx, s.Guests.List()), DR: s.viewer.otherSites.Copies()}
	if cluster, err := s.reporter.Cluster(ctx); err == nil {
		status.Cluster = &cluster
	}
	s.judge(&status)
	return status, nil
}

// Events yields the events that match filter. If filter.Follow is set, it continues with new events
// until ctx is done.
func (s *Service) Events(ctx context.Context, filter api.EventFilter) iter.Seq2[api.Event, error] {
	if filter.Peer {
		return s.peerEvents(ctx, filter)
	}
	if filter.Failovers && !filter.Follow {
		return s.failoverEvents(filter)
	}
	s.Journal.Flush()
	return s.Journal.Events(ctx, filter)
}

// errStopIteration ends an event stream whose consumer has stopped reading.
var errStopIteration = errors.New("no more events are wanted")

func (s *Service) peerEvents(ctx context.Context, filter api.EventFilter) iter.Seq2[api.Event, error] {
	filter.Peer = false
	return func(yield func(api.Event, error) bool) {
		if !s.Peers.Any() {
			return
		}
		nodes := s.Peers.Reachable()
		if len(nodes) == 0 {
			yield(api.Event{}, errNoEvents(s.Peers.Names()))
			return
		}
		err := s.readEvents(ctx, nodes, filter, func(event api.Event) error {
			if !yield(event, nil) {
				return errStopIteration
			}
			return nil
		})
		if err != nil && !errors.Is(err, errStopIteration) {
			yield(api.Event{}, err)
		}
	}
}

// readEvents passes on the events of several nodes: sorted by time or, when following, as they arrive.
// It fails only if no node answers.
func (s *Service) readEvents(ctx context.Context, nodes []string, filter api.EventFilter, each func(api.Event) error) error {
	if len(nodes) == 1 {
		return peerapi.Client(s.Peers, nodes[0]).Events(ctx, filter, each)
	}
	ctx, cancel := context.WithCancelCause(ctx)
	defer cancel(nil)
	var mu sync.Mutex
	var past []api.Event
	answered := cluster.AskAll(nodes, func(node string) (string, error) {
		return node, peerapi.Client(s.Peers, node).Events(ctx, filter, func(event api.Event) error {
			mu.Lock()
			defer mu.Unlock()
			if !filter.Follow {
				past = append(past, event)
			} else if ctx.Err() == nil {
				if err := each(event); err != nil {
					cancel(err)
				}
			}
			return context.Cause(ctx)
		})
	})
	if ctx.Err() != nil || len(answered) == 0 {
		return cmp.Or(context.Cause(ctx), errNoEvents(nodes))
	}
	api.SortEvents(past)
	for _, event := range past {
		if err := each(event); err != nil {
			return err
		}
	}
	return nil
}

// errNoEvents is the error for nodes of which none answers.
func errNoEvents(nodes []string) error {
	if len(nodes) == 1 {
		return api.Errorf(api.Unreachable, "read the events of node %s: it does not answer", nodes[0])
	}
	return api.Errorf(api.Unreachable, "read the events of the other nodes: none answers")
}
