package sim

import (
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"time"

	"vmctl/ha"
	"vmctl/ha/scheduler"
)

// Scenario is one directory of testdata: a script of events and expectations. A scenario involves
// no randomness, so its log changes only when a decision changes.
type Scenario struct {
	Name   string
	Readme string // the situation in a sentence or two
	Log    string // the golden decision log; empty for a new scenario

	config settings
	events []event
}

// settings are the lines of a script before its first event.
type settings struct {
	mode       ha.TiebreakerMode
	bias       ha.NodeID     // for mode bias
	fenceDelay time.Duration // for mode fence: the delay of the node that fences second
	guests     []guestLine
	ppm        map[ha.NodeID]int64
	resync     time.Duration // how long a resync takes
}

// guestLine is a guest's initial configuration in a script.
type guestLine struct {
	id     ha.GuestID
	on     ha.NodeID
	level  ha.ProtectionLevel
	idle   bool // the guest writes nothing
	policy scheduler.RecoveryPolicy
	later  bool // a user creates the guest during the scenario
}

// event is one line of a script.
type event struct {
	line int
	moment
	text string // as written, without the time
	verb *verb
	args args
}

// LoadScenario reads a scenario directory. The error for a malformed script includes the line
// number.
func LoadScenario(dir string) (*Scenario, error) {
	s := &Scenario{Name: filepath.Base(dir)}
	script := ""
	for name, to := range map[string]*string{"README": &s.Readme, "script": &script, "log": &s.Log} {
		data, err := os.ReadFile(filepath.Join(dir, name))
		if err != nil && !(name == "log" && errors.Is(err, os.ErrNotExist)) {
			return nil, fmt.Errorf("scenario %s: %w", s.Name, err)
		}
		*to = string(data)
	}
	if strings.TrimSpace(s.Readme) == "" {
		return nil, fmt.Errorf("scenario %s: its README is empty: describe the situation and the required outcome", s.Name)
	}
	if err := s.parse(script); err != nil {
		return nil, fmt.Errorf("scenario %s: %w", s.Name, err)
	}
	return s, nil
}

// Play runs the scenario and returns its log. The error names the first violated invariant and
// every unmet expectation.
func (s *Scenario) Play() (decisionLog string, _ error) {
	st, err := newStage(s)
	if err != nil {
		return "", fmt.Errorf("scenario %s: %w", s.Name, err)
	}
	var unmet []error
	for _, e := range s.events {
		if err := st.runUntil(e.moment); err != nil {
			unmet = append(unmet, fmt.Errorf("script:%d: %s: %w", e.line, e.text, err))
			break
		}
		if e.verb.check == nil {
			st.logf("==", "%s", e.text)
			e.verb.do(st, e.args)
			st.observe()
		} else if bad := e.verb.check(st, e.args); bad != "" {
			unmet = append(unmet, fmt.Errorf("script:%d: %s: but %s", e.line, e.text, bad))
		}
	}
	st.summary()
	if st.w.fail != nil {
		unmet = append(unmet, fmt.Errorf("at %s: %w", st.clock(), st.w.fail))
	}
	return st.log.String(), errors.Join(unmet...)
}

// InvolvesBothNodes reports whether the guests and events of the scenario name both nodes, or an
// event operates the network switch.
func (s *Scenario) InvolvesBothNodes() bool {
	hosts := map[ha.NodeID]bool{}
	for _, g := range s.config.guests {
		hosts[g.on] = true
	}
	for _, e := range s.events {
		for _, h := range e.args.hosts {
			hosts[h] = true
		}
		if strings.HasPrefix(e.text, "switch ") {
			return true
		}
	}
	return hosts[nodeNames[0]] && hosts[nodeNames[1]]
}
