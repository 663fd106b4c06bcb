package crashes

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"

	"vmctl/node/api"
	"vmctl/node/service/agenttest"
)

// Both sites share the stand-in for QEMU, so a case also fails if the guest has executed at both at any instant.
var siteChanges = []operation{
	{name: "dr-move", reboots: true, withoutFailover: true, prepare: []step{replicate}, request: moveSite(false), outcome: checkMoved(false)},
	{
		name: "dr-failback", reboots: true, withoutFailover: true, prepare: []step{replicate, moveSite(false), awaitOneHolder},
		request: moveSite(true), outcome: checkMoved(true),
	},
	{name: "dr-promote", reboots: true, withoutFailover: true, prepare: []step{replicate, loseHome}, request: promote, outcome: checkPromoted},
}

func replicate(ctx context.Context, s *site) error {
	s.AddSecondSite()
	_, err := s.A.Client.Change(ctx, sweptGuest, []byte(`{"autostart": true}`))
	if err != nil {
		return err
	}
	_, err = s.A.DR().Enable(ctx, sweptGuest, api.DREnableOptions{})
	if err != nil {
		return err
	}
	return awaitOneHolder(ctx, s)
}

func awaitOneHolder(_ context.Context, s *site) error {
	return s.Await(patience, func() error { return errorOf(s.findHolder()) })
}

func moveSite(goesHome bool) step {
	return func(ctx context.Context, s *site) error {
		return errorOf(s.A.DR().Move(ctx, sweptGuest, api.DRMoveOptions{Here: goesHome}, ignoreProgress))
	}
}

func checkMoved(goesHome bool) func(*site, *request) error {
	return func(s *site, r *request) error {
		if r.err != nil && !s.hasIntervened && strings.Contains(api.AsError(r.err).Hint, "`vmctl vm start web`") {
			s.hasIntervened = act(api.Start)(s.T.Context(), s) == nil
		}

		isAtHome, err := s.findHolder()
		if err == nil && r.hasSucceeded() && isAtHome != goesHome {
			return errors.New("the move has succeeded, but the guest has not moved")
		}
		return err
	}
}

func (s *site) homeHosts() []string {
	return slices.DeleteFunc(s.hostNames(), func(host string) bool { return host == agenttest.SecondSite })
}

func loseHome(_ context.Context, s *site) error {
	s.Inject(agenttest.PowerCut, s.homeHosts()...)
	s.isHomeLost = true
	return nil
}

func promote(ctx context.Context, s *site) error {
	return errorOf(s.Second.DR().Promote(ctx, sweptGuest, api.DRPromoteOptions{ConfirmSiteOff: true}, ignoreProgress))
}

// checkPromoted brings the lost site back, whose hosts then want to start the guest.
func checkPromoted(s *site, r *request) error {
	if !s.hasIntervened {
		s.hasIntervened = true
		s.OnStep(nil)
		s.Start(s.homeHosts()...)
		s.isHomeLost = false
	}
	return checkMoved(false)(s, r)
}

// findHolder fails unless all hosts agree on the site that holds the guest, it executes there, and the other site has a copy.
func (s *site) findHolder() (isAtHome bool, _ error) {
	second, err := copyAt(s.Second)
	if err != nil {
		return false, err
	}
	for _, n := range s.Agents {
		home, err := copyAt(n)
		if err != nil {
			return false, err
		}
		if home.Here == second.Here || home.Generation != second.Generation {
			return false, fmt.Errorf("the sites disagree: %s reports %+v, and the second site %+v", n.Node, home, second)
		}
	}

	execution, isExecuting := s.QEMU.Execution(second.UUID)
	if !isExecuting || (execution.Host == agenttest.SecondSite) != second.Here {
		return false, fmt.Errorf("the guest executes on %q, although the second site reports %+v", execution.Host, second)
	}
	if second.Here {
		return false, s.checkNoJob()
	}

	if len(s.Second.Guests.List()) > 0 {
		return true, errors.New("the second site has not removed its former guest")
	}
	v, err := s.observe()
	if err == nil && v.facts["web/replica"] == "" {
		err = errors.New("the guest has not regained its protection")
	}
	return true, err
}

func copyAt(n *agenttest.Agent) (api.DRGuest, error) {
	status, err := n.DR().Status(n.T.Context())
	if err != nil {
		return api.DRGuest{}, err
	}
	i := slices.IndexFunc(status.Guests, func(g api.DRGuest) bool { return g.VM == sweptGuest })
	if i < 0 || status.Guests[i].State != api.DRReplicating || status.Guests[i].Problem != "" {
		return api.DRGuest{}, fmt.Errorf("%s does not replicate the guest: %+v", n.Node, status.Guests)
	}
	return status.Guests[i], nil
}
