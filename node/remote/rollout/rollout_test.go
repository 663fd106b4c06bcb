package rollout

import (
	"context"
	"io"
	"slices"
	"strings"
	"testing"

	"vmctl/node/api"
	"vmctl/store/bubbletest"
)

// fakeSite behaves as its kind says. A good one finishes at the third poll.
type fakeSite struct {
	kind  string
	plan  api.Upgrade
	polls int
}

func (s *fakeSite) Upgrade(context.Context) (api.Upgrade, error) {
	isRunning := s.plan.State == api.UpgradeRunning
	switch s.polls++; {
	case s.kind == "away" || isRunning && (s.kind == "dies" || s.polls == 2):
		return api.Upgrade{}, api.Errorf(api.Unreachable, "no answer")
	case s.kind == "old":
		return api.Upgrade{}, api.Errorf(api.Conflict, "0.3.0")
	case isRunning && s.kind != "good":
		s.plan.State = s.kind
	case isRunning && s.polls > 2:
		s.plan.State, s.plan.Hosts[0].Version = api.UpgradeFinished, s.plan.Options.To
	}
	return s.plan, nil
}

func (s *fakeSite) StartUpgrade(ctx context.Context, o api.UpgradeOptions, _ *io.SectionReader) (api.Upgrade, error) {
	if s.plan.State != "" {
		return s.plan, api.Errorf(api.Conflict, "started twice").WithHint("Drop the plan.")
	}
	s.plan.Options = o
	return s.ResumeUpgrade(ctx)
}

func (s *fakeSite) PauseUpgrade(_ context.Context, o api.UpgradePause) (api.Upgrade, error) {
	s.plan.State, s.plan.PausedByRollout = api.UpgradePaused, o.ByRollout
	return s.plan, nil
}

func (s *fakeSite) ResumeUpgrade(context.Context) (api.Upgrade, error) {
	s.plan.State, s.polls = api.UpgradeRunning, 0
	return s.plan, nil
}

func TestRolloutStopsAtABadSiteAndContinuesWhenRepeated(t *testing.T) {
	for kinds, want := range map[string]string{
		"halted good good good": "halted pending pending pending",
		"good good halted good": "finished paused halted pending",
		"away halted good good": "unreachable halted pending pending",
		"good away good good":   "finished unreachable finished finished",
		"dies good good good":   "failed pending pending pending",
		"dropped good good":     "failed pending pending",
		"paused good good":      "failed pending pending",
		"good good old good":    "finished pending failed pending",
	} {
		bubbletest.Test(t, func(t *testing.T) {
			var fakes []*fakeSite
			for kind := range strings.FieldsSeq(kinds) {
				fakes = append(fakes, &fakeSite{kind: kind, plan: api.Upgrade{Hosts: []api.HostUpgrade{{Version: "0.4.0"}}}})
			}
			run := func() (states string, err error) {
				r := Rollout{Waves: "1,3,100%", Options: api.UpgradeOptions{To: "0.5.0", System: true, TimeoutSeconds: 60}, OnChange: func(Site) {}}
				for _, fake := range fakes {
					r.Sites = append(r.Sites, &Site{Client: fake})
				}
				err = r.Run(t.Context())
				for _, s := range r.Sites {
					states += " " + s.State
				}
				return states[1:], err
			}
			if got, err := run(); got != want || err == nil {
				t.Errorf("%s: got %s, %v", kinds, got, err)
			}
			for _, fake := range fakes {
				if fake.kind != "good" {
					fake.kind, fake.plan.State = "good", ""
				}
			}
			if got, err := run(); strings.Count(got, "finished") != len(fakes) || err != nil {
				t.Errorf("%s, after the repair: got %s, %v", kinds, got, err)
			}
		})
	}
}

func TestRefusalKeepsItsHint(t *testing.T) {
	site := &Site{Client: &fakeSite{kind: "good", plan: api.Upgrade{State: api.UpgradeDropped, Hosts: []api.HostUpgrade{{Version: "0.4.0"}}}}}
	err := Rollout{Sites: []*Site{site}, Waves: "1", Options: api.UpgradeOptions{To: "0.5.0"}, OnChange: func(Site) {}}.Run(t.Context())
	if err == nil || site.Reason != "started twice. Drop the plan." {
		t.Errorf("the reason is %q: %v", site.Reason, err)
	}
}

func TestParseWaves(t *testing.T) {
	for text, want := range map[string][]int{"1, 10%,100%": {1, 3, 25}, "5,10%,99": {5, 25}, "2": {2}, "": nil, "0": nil, "101%": nil, "1,,2": nil} {
		if got, err := ParseWaves(text, 25); !slices.Equal(got, want) || (err != nil) != (want == nil) {
			t.Errorf("%q: got %v, %v", text, got, err)
		}
	}
}

func FuzzParseWaves(f *testing.F) {
	f.Add("1,10%,100%", uint16(7))
	f.Fuzz(func(t *testing.T, text string, sites uint16) {
		if totals, _ := ParseWaves(text, int(sites)); !slices.IsSorted(slices.Concat([]int{0}, totals, []int{int(sites)})) {
			t.Errorf("got %v of %d sites", totals, sites)
		}
	})
}
