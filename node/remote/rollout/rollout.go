package rollout

import (
	"cmp"
	"context"
	"fmt"
	"io"
	"slices"
	"strings"
	"sync"
	"time"

	"vmctl/node/api"
	"vmctl/node/upgrade"
	"vmctl/vm/wait"
)

// Client reaches one site.
type Client interface {
	Upgrade(context.Context) (api.Upgrade, error)
	StartUpgrade(context.Context, api.UpgradeOptions, *io.SectionReader) (api.Upgrade, error)
	PauseUpgrade(context.Context, api.UpgradePause) (api.Upgrade, error)
	ResumeUpgrade(context.Context) (api.Upgrade, error)
}

// The states of a site, in addition to running, paused, halted and finished.
const (
	Pending     = "pending"
	Unreachable = "unreachable"
	Failed      = "failed"
)

// Site is one site, and what has become of it.
type Site struct {
	Name   string `json:"name"`
	State  string `json:"state"`
	Reason string `json:"reason,omitempty"`
	Client Client `json:"-"`

	lastAnswer time.Time
}

// Rollout is one run over all sites.
type Rollout struct {
	Sites    []*Site // in the order of their turns
	Waves    string
	Options  api.UpgradeOptions // with all defaults
	Package  *io.SectionReader  // may be nil
	OnChange func(Site)
}

const (
	pollInterval   = 5 * time.Second
	requestTimeout = 30 * time.Second
	startsAtOnce   = 8 // each may upload the package
)

// Run returns when the last wave has finished, or a site is bad. Sites that are unreachable at first are left out.
func (r Rollout) Run(ctx context.Context) error {
	r.each(r.Sites, func(s *Site) { r.poll(ctx, s) })
	sites := slices.DeleteFunc(slices.Clone(r.Sites), inState(Unreachable))
	totals, err := ParseWaves(r.Waves, len(sites))
	for _, total := range totals {
		if err == nil {
			err = r.runWave(ctx, sites[:total])
		}
	}
	if err = cmp.Or(ctx.Err(), err); err != nil || len(sites) == len(r.Sites) {
		return err
	}
	var away []string
	for _, s := range only(r.Sites, Unreachable) {
		away = append(away, s.Name)
	}
	return api.Errorf(api.Unreachable, "these sites do not answer, and were left out: %s", strings.Join(away, ", ")).WithHint("Repeat the command later.")
}

func inState(states ...string) func(*Site) bool {
	return func(s *Site) bool { return slices.Contains(states, s.State) }
}

func only(sites []*Site, states ...string) []*Site {
	return slices.DeleteFunc(slices.Clone(sites), func(s *Site) bool { return !inState(states...)(s) })
}

func (r Rollout) runWave(ctx context.Context, wave []*Site) error {
	for ctx.Err() == nil {
		// A halt speaks against the release, whichever wave its site is in.
		if bad := append(only(r.Sites, api.UpgradeHalted), only(wave, Failed)...); len(bad) > 0 {
			r.each(only(r.Sites, api.UpgradeRunning), func(s *Site) { pause(ctx, s) })
			return api.Errorf(api.Failed, "the rollout has stopped at %s: %s", bad[0].Name, bad[0].Reason).
				WithHint("See `vmctl --remote %s upgrade status`. Repeat the command when that site is repaired, or with --skip %[1]s.", bad[0].Name)
		}
		if due := only(wave, Pending, api.UpgradePaused); len(due) > 0 {
			r.each(due[:min(len(due), startsAtOnce)], func(s *Site) { r.start(ctx, s) })
		} else if len(only(wave, api.UpgradeRunning)) == 0 || !wait.Sleep(ctx, pollInterval) {
			break
		}
		r.each(only(r.Sites, api.UpgradeRunning), func(s *Site) { r.poll(ctx, s) })
	}
	return ctx.Err()
}

// each visits the sites at once, and reports their changes.
func (r Rollout) each(sites []*Site, visit func(*Site)) {
	var visits sync.WaitGroup
	var before []string
	for _, s := range sites {
		before = append(before, s.State)
		visits.Go(func() { visit(s) })
	}
	visits.Wait()
	for i, s := range sites {
		if s.State != before[i] && s.State != Pending {
			r.OnChange(*s)
		}
	}
}

func (r Rollout) start(ctx context.Context, s *Site) {
	var err error
	if r.poll(ctx, s); s.State == api.UpgradePaused { // days may have passed since the first poll
		_, err = s.Client.ResumeUpgrade(ctx)
	} else if s.State == Pending {
		_, err = s.Client.StartUpgrade(ctx, r.Options, r.Package)
	} else {
		return
	}
	if s.State, s.Reason, s.lastAnswer = api.UpgradeRunning, "", time.Now(); err != nil {
		refusal := api.AsError(err)
		if s.State, s.Reason = Failed, refusal.Message; refusal.Hint != "" {
			s.Reason += ". " + refusal.Hint
		}
	}
}

func pause(ctx context.Context, s *Site) {
	ctx, cancel := context.WithTimeout(ctx, requestTimeout)
	defer cancel()
	if _, err := s.Client.PauseUpgrade(ctx, api.UpgradePause{ByRollout: true}); err != nil {
		s.Reason = "it could not be paused: " + api.AsError(err).Message
		return
	}
	s.State = api.UpgradePaused
}

func (r Rollout) poll(ctx context.Context, s *Site) {
	request, cancel := context.WithTimeout(ctx, requestTimeout)
	defer cancel()
	plan, err := s.Client.Upgrade(request)
	switch wasRunning := s.State == api.UpgradeRunning; {
	case err == nil:
		s.State, s.Reason = r.classify(plan, wasRunning)
		s.lastAnswer = time.Now()
	case wasRunning && time.Since(s.lastAnswer).Seconds() <= r.Options.TimeoutSeconds: // its agents restart
	case s.State == "" && (request.Err() != nil || api.AsError(err).Code == api.Unreachable):
		s.State, s.Reason = Unreachable, api.AsError(err).Message
	default:
		s.State, s.Reason = Failed, api.AsError(err).Message
	}
}

func (r Rollout) classify(plan api.Upgrade, wasRunning bool) (state, reason string) {
	want, has := r.Options, plan.Options
	isOurs := has.To == cmp.Or(want.To, has.To) && has.System == want.System && has.Name == want.Name
	isBehind := func(h api.HostUpgrade) bool { return !upgrade.HasReached(h.Version, cmp.Or(want.To, has.To)) }
	switch isActive := upgrade.State(plan.State).IsActive(); {
	case isActive && !isOurs:
		return Failed, fmt.Sprintf("it has another plan, to %s, which is %s", has.To, plan.State)
	case plan.State == api.UpgradePaused && (wasRunning || !plan.PausedByRollout):
		return Failed, "a user has paused its plan"
	case isActive, wasRunning && isOurs && plan.State == api.UpgradeFinished:
		return plan.State, plan.Reason
	case wasRunning:
		return Failed, "a user has dropped its plan"
	case !slices.ContainsFunc(plan.Hosts, isBehind) && (!want.System || isOurs && plan.State == api.UpgradeFinished):
		return api.UpgradeFinished, ""
	}
	return Pending, ""
}

// Survey fills in the state of each site's latest plan, whatever that plan is.
func Survey(ctx context.Context, sites []*Site) {
	ctx, cancel := context.WithTimeout(ctx, requestTimeout)
	defer cancel()
	Rollout{OnChange: func(Site) {}}.each(sites, func(s *Site) {
		switch plan, err := s.Client.Upgrade(ctx); {
		case err == nil:
			s.State, s.Reason = plan.State, cmp.Or(plan.Reason, plan.Options.To)
		case ctx.Err() != nil || api.AsError(err).Code == api.Unreachable:
			s.State, s.Reason = Unreachable, api.AsError(err).Message
		default:
			s.State, s.Reason = Failed, api.AsError(err).Message
		}
	})
}
