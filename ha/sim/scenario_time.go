package sim

import (
	"fmt"
	"strings"
	"time"

	"vmctl/ha"
	"vmctl/ha/scheduler"
)

// moment is the time at which a script line takes effect.
type moment struct {
	at      time.Duration // offset from the origin
	from    origin
	verdict ha.LeaseVerdict // the logged decision to wait for, such as "claiming", if from is fromVerdict
}

type origin int

const (
	fromLast      origin = iota // the time counts from the previous line
	fromBeginning               // the time counts from the start of the scenario
	fromVerdict                 // the time counts from when a node next logs a given decision (verdict)
)

// verdictTimeout limits how long a script line waits for a node to log a given decision (verdict).
const verdictTimeout = 10 * time.Minute

// parseMoment splits the time off the start of a script line. "3s" counts from the start of the
// scenario and "+1s" from the previous line. "claiming" and "claiming+1ms" count from when a node
// next logs the decision (verdict) of that name. An expectation without a time applies at the time
// of the previous line.
func parseMoment(words []string) (m moment, rest []string, timed bool, err error) {
	word := words[0]
	verdict, after, hasOffset := strings.Cut(word, "+")
	switch d, perr := time.ParseDuration(strings.TrimPrefix(word, "+")); {
	case perr == nil && strings.HasPrefix(word, "+"):
		m = moment{at: d, from: fromLast}
	case perr == nil && d >= 0:
		m = moment{at: d, from: fromBeginning}
	case isWaitable(ha.LeaseVerdict(verdict)):
		m = moment{from: fromVerdict, verdict: ha.LeaseVerdict(verdict)}
		if hasOffset {
			m.at, err = time.ParseDuration(after)
		}
	default:
		return moment{}, words, false, nil
	}
	if len(words) == 1 {
		err = fmt.Errorf("no event follows the time %s", word)
	}
	return m, words[1:], true, err
}

// isWaitable reports whether a script line may use the logged decision v, such as "claiming", as
// its start time.
func isWaitable(v ha.LeaseVerdict) bool {
	switch v {
	case ha.VerdictAskingWitness, ha.VerdictClaimingOwnership, ha.Granted, ha.TookOver, ha.SwitchedOver, ha.Fencing, ha.VerdictOwnershipLost, ha.Promoted,
		ha.LeaseVerdict(scheduler.KindFailbackStarts):
		return true
	}
	return false
}

// runUntil runs the simulation up to the time at which a script line takes effect.
func (st *stage) runUntil(m moment) error {
	now := time.Duration(st.w.now - st.begin)
	switch m.from {
	case fromLast:
		st.until(now + m.at)
	case fromBeginning:
		if m.at < now {
			return fmt.Errorf("the time is already %v", now)
		}
		st.until(m.at)
	case fromVerdict:
		count := st.verdictCounts[m.verdict]
		for end := now + verdictTimeout; st.verdictCounts[m.verdict] == count; {
			if st.w.fail != nil || len(st.w.queue) == 0 || time.Duration(st.w.now-st.begin) > end {
				return fmt.Errorf("no node reported the verdict %q", m.verdict)
			}
			st.w.until(st.w.queue[0].At)
			st.observe()
		}
		st.until(time.Duration(st.w.now-st.begin) + m.at)
	}
	return nil
}
