package health

import (
	"slices"
	"strconv"
	"time"

	"vmctl/ha"
	"vmctl/node/api"
)

const (
	// Prelude is how long before a failover its first step may be.
	Prelude = 2 * time.Minute
	// startWindow is how long after a failover a start still belongs to it.
	startWindow = 10 * time.Minute

	kindDecision = "decision"
	kindDrill    = "drill"
	kindPeerLost = string(ha.AlarmPeerLost)
)

var (
	claimVerdicts = []ha.LeaseVerdict{
		ha.VerdictAskingWitness, ha.VerdictClaimingOwnership, ha.WitnessRefuses, ha.WitnessDisagrees, ha.NoWitness,
		ha.FenceDelayed, ha.Fencing, ha.FenceFailed,
	}
	startKinds = []string{"recovery-waits", "recovery-starts", "recovery-retry", "resume-failed"}
	// outcomes has the kinds of events that end a failover.
	outcomes = map[string]string{
		"guest-resumed": api.OutcomeResumed, "guest-started": api.OutcomeBooted,
		"recovery-failed": api.OutcomeNotStarted, "recovery-left": api.OutcomeNotStarted,
	}
)

// DecisionDetail returns the detail of a decision's event, as alternating keys and values. Failovers reads it.
func DecisionDetail(decision ha.DecisionExplanation, isSelftest bool) []string {
	detail := []string{"verdict", string(decision.Verdict)}
	facts := decision.Takeover
	if facts.Cause == "" {
		return detail
	}

	cause := string(facts.Cause)
	if isSelftest && facts.Cause == ha.CauseDrill {
		cause = api.CauseSelftest
	}
	return append(detail, "cause", cause, "from", string(facts.From),
		"silence_ms", strconv.FormatInt(facts.Silence.Milliseconds(), 10), "stopped", strconv.FormatBool(facts.Stopped))
}

// IsFailoverEvent reports whether Failovers has a use for an event.
func IsFailoverEvent(e api.Event) bool {
	return e.Kind == kindDecision || e.Kind == kindDrill || e.Kind == kindPeerLost || isStartEvent(e)
}

func isStartEvent(e api.Event) bool {
	return slices.Contains(startKinds, e.Kind) || outcomes[e.Kind] != ""
}

func verdictOf(e api.Event) ha.LeaseVerdict { return ha.LeaseVerdict(e.Detail["verdict"]) }

func isTakeover(e api.Event) bool {
	return e.Kind == kindDecision && (verdictOf(e) == ha.TookOver || verdictOf(e) == ha.Promoted)
}

// subject selects the events of one guest on one node, or without a guest those of the node itself.
type subject struct{ node, guest string }

// Failovers finds the failovers in the events of several nodes, newest first. Each node's events must be in order.
func Failovers(events []api.Event) []api.Failover {
	logs := map[subject][]api.Event{}
	for _, e := range events {
		key := subject{e.Node, e.VM}
		logs[key] = append(logs[key], e)
	}

	list := []api.Failover{}
	seen := map[subject]int{}
	for _, e := range events {
		key := subject{e.Node, e.VM}
		index := seen[key]
		seen[key]++
		if !isTakeover(e) {
			continue
		}

		f := failoverOf(e)
		if f.Cause == "" {
			f.Cause = failureOrDrill(f, logs[subject{f.From, f.VM}])
		}
		if f.Cause == string(ha.CauseSwitchover) || f.Cause == string(ha.CauseUnleased) {
			continue
		}
		addClaim(&f, logs[key][:index])
		addStart(&f, logs[key][index+1:])
		list = append(list, f)
	}

	slices.SortStableFunc(list, func(a, b api.Failover) int { return b.Time.Compare(a.Time.Time) })
	return list
}

func failoverOf(takeover api.Event) api.Failover {
	f := api.Failover{
		VM: takeover.VM, From: takeover.Detail["from"], To: takeover.Node, Cause: takeover.Detail["cause"], Reason: takeover.Message,
		Outcome: api.OutcomeNotStarted, Claimed: takeover.Time, Time: takeover.Time, Steps: []api.Event{takeover},
	}
	if takeover.Detail["stopped"] == "true" {
		f.Outcome = api.OutcomeStopped
	}

	silence, err := strconv.ParseInt(takeover.Detail["silence_ms"], 10, 64)
	if err == nil && silence > 0 {
		f.LastContact.Time = takeover.Time.Add(-time.Duration(silence) * time.Millisecond)
	}
	return f
}

// failureOrDrill finds the cause of a takeover whose event has none. Only the former owner's log tells of a drill.
func failureOrDrill(f api.Failover, formerOwner []api.Event) string {
	for _, e := range formerOwner {
		isNear := e.Time.After(f.Time.Add(-Prelude)) && e.Time.Before(f.Time.Add(lossMargin))
		if e.Kind == kindDrill && isNear && e.Time.After(f.LastContact.Time) { // a host may fail soon after a drill
			return api.CauseDrill
		}
	}
	return api.CauseFailure
}

// addClaim adds the unbroken series of decisions that has led to the takeover.
func addClaim(f *api.Failover, earlier []api.Event) {
	for _, e := range slices.Backward(earlier) {
		if e.Kind != kindDecision {
			continue
		}
		if !slices.Contains(claimVerdicts, verdictOf(e)) || f.Time.Sub(e.Time.Time) > Prelude {
			return
		}
		f.Claimed = e.Time
		f.Steps = slices.Insert(f.Steps, 0, e)
	}
}

// addStart adds the steps up to the one that tells the outcome.
func addStart(f *api.Failover, later []api.Event) {
	if f.Outcome == api.OutcomeStopped {
		return
	}
	for _, e := range later {
		if isTakeover(e) || e.Time.Sub(f.Time.Time) > startWindow {
			return
		}
		if isStartEvent(e) {
			f.Steps = append(f.Steps, e)
		}

		outcome, isLast := outcomes[e.Kind]
		if !isLast {
			continue
		}
		f.Outcome = outcome
		if outcome != api.OutcomeNotStarted {
			f.Running = e.Time
		}
		return
	}
}
