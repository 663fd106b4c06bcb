package health

import (
	"fmt"
	"slices"
	"testing"
	"time"

	"vmctl/ha"
	"vmctl/node/api"
)

func decision(secondsAgo float64, d ha.DecisionExplanation, isSelftest bool) api.Event {
	e := api.Event{Time: ago(secondsAgo), Node: "b", VM: "web", Kind: "decision", Message: d.Reason, Detail: map[string]string{}}
	for pair := range slices.Chunk(DecisionDetail(d, isSelftest), 2) {
		e.Detail[pair[0]] = pair[1]
	}
	return e
}

func TestFailovers(t *testing.T) {
	current := func(facts ha.TakeoverFacts, isSelftest bool) api.Event {
		facts.From = "a"
		facts.Silence = 3 * time.Second
		return decision(10, ha.DecisionExplanation{Verdict: ha.TookOver, Reason: "any words", Takeover: facts}, isSelftest)
	}
	drill := api.Event{Time: ago(20), Node: "a", VM: "web", Kind: "drill"}
	lateDrill := api.Event{Time: ago(12), Node: "a", VM: "web", Kind: "drill"}
	withoutCause := current(ha.TakeoverFacts{Cause: ha.CauseFailure}, false)
	delete(withoutCause.Detail, "cause")

	for name, test := range map[string]struct {
		events []api.Event
		want   string
	}{
		"failure":    {[]api.Event{current(ha.TakeoverFacts{Cause: ha.CauseFailure}, false)}, "failure of a, resumed, 3 steps, 4s"},
		"drill":      {[]api.Event{current(ha.TakeoverFacts{Cause: ha.CauseDrill}, false)}, "drill of a, resumed, 3 steps, 4s"},
		"self-test":  {[]api.Event{current(ha.TakeoverFacts{Cause: ha.CauseDrill}, true)}, "selftest of a, resumed, 3 steps, 4s"},
		"stopped":    {[]api.Event{current(ha.TakeoverFacts{Cause: ha.CauseFailure, Stopped: true}, false)}, "failure of a, stopped, 2 steps"},
		"switchover": {[]api.Event{current(ha.TakeoverFacts{Cause: ha.CauseSwitchover}, false)}, ""},

		"no cause, after a drill":  {[]api.Event{drill, withoutCause}, "failure of a, resumed, 3 steps, 4s"},
		"no cause, during a drill": {[]api.Event{lateDrill, withoutCause}, "drill of a, resumed, 3 steps, 4s"},
	} {
		before := []api.Event{
			decision(12, ha.DecisionExplanation{Verdict: ha.LeaseAlive}, false),
			decision(11, ha.DecisionExplanation{Verdict: ha.VerdictAskingWitness}, false),
		}
		after := []api.Event{{Time: ago(9.5), Node: "b", VM: "db", Kind: "guest-started"}, {Time: ago(9), Node: "b", VM: "web", Kind: "guest-resumed"}}

		got := ""
		for _, f := range Failovers(slices.Concat(before, test.events, after)) {
			got += fmt.Sprintf("%s of %s, %s, %d steps", f.Cause, f.From, f.Outcome, len(f.Steps))
			if !f.LastContact.IsZero() && !f.Running.IsZero() {
				got += ", " + f.Running.Sub(f.LastContact.Time).String()
			}
		}
		if got != test.want {
			t.Errorf("%s: %q, want %q", name, got, test.want)
		}
	}
}
