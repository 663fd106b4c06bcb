package crashes

import (
	"context"
	"errors"
	"fmt"

	"vmctl/node/api"
	"vmctl/vm/specs"
)

const (
	installedVersion = "1.0.0"
	nextVersion      = "1.0.1"
	// shortLease does not outlast an agent's restart, so a plan must lengthen it and restore it.
	shortLease = 1.5
)

// While a host is in its turn, the failure of another one is the second.
var upgradePlans = []operation{
	{name: "upgrade", level: specs.ProtectResume, withoutFailover: true, prepare: []step{shortenLease}, request: startUpgrade(false), outcome: checkUpgraded},
	{name: "upgrade-system", level: specs.ProtectResume, withoutFailover: true, prepare: []step{shortenLease}, request: startUpgrade(true), outcome: checkUpgraded},
}

func shortenLease(ctx context.Context, s *site) error {
	return errorOf(s.A.Client.SetLease(ctx, shortLease))
}

func startUpgrade(withSystem bool) step {
	return func(ctx context.Context, s *site) error {
		options := api.UpgradeOptions{To: nextVersion, System: withSystem, SoakSeconds: 1, TimeoutSeconds: 40, ConfirmUnlocks: true}
		return errorOf(s.A.Client.StartUpgrade(ctx, options, nil))
	}
}

// checkUpgraded checks that all hosts are upgraded, or none if the request has failed, and that the site is as it was. After a
// fault, a plan may halt, and one resume must be enough.
func checkUpgraded(s *site, r *request) error {
	plan, err := s.A.Client.Upgrade(s.T.Context())
	if err != nil {
		return err
	}
	if plan.State == api.UpgradeHalted && len(s.failedHosts) > 0 && !s.hasIntervened {
		s.Note("resume after: %s", plan.Reason)
		s.hasIntervened = errorOf(s.A.Client.ResumeUpgrade(s.T.Context())) == nil
	}

	version := nextVersion
	switch {
	case plan.State == api.UpgradeNone && !r.hasSucceeded():
		version = installedVersion
	case plan.State != api.UpgradeFinished:
		return fmt.Errorf("the plan has not ended: %+v", plan)
	}
	for _, n := range s.Agents {
		if n.Config.Version != version || n.Self.InMaintenance() {
			return fmt.Errorf("%s has the version %s (maintenance: %t), but the plan is %s", n.Node, n.Config.Version, n.Self.InMaintenance(), plan.State)
		}
	}

	v, err := s.observe()
	switch {
	case err != nil:
		return err
	case v.facts["site/lease"] != fmt.Sprint(shortLease):
		return fmt.Errorf("the plan has left a lease of %s s", v.facts["site/lease"])
	case v.facts["web/run"] != yes || v.facts["web/level"] != specs.ProtectResume:
		return errors.New("the plan has left the guest stopped or with another level")
	}
	return s.checkFiles(v)
}
