package sim

import (
	"fmt"
	"slices"
	"strconv"
	"strings"
	"time"

	"vmctl/ha"
	"vmctl/ha/scheduler"
)

var (
	nodeNames    = []ha.NodeID{"node-a", "node-b"}
	witnessNames = []ha.NodeID{"witness-1", "witness-2"}
)

// verb is one statement that a script can contain. In its pattern, words in capitals are
// placeholders for values, and words in brackets are optional. Exactly one of do and check is set.
type verb struct {
	pattern string
	help    string
	do      func(st *stage, a args)
	check   func(st *stage, a args) string // returns what is wrong, or ""
}

// args holds a line's values, grouped by type and in order.
type args struct {
	hosts  []ha.NodeID
	guests []ha.GuestID
	times  []time.Duration
	words  []string
	count  uint64
	flags  map[string]bool
}

// verbs returns every statement of the script language.
func verbs() []verb {
	return slices.Concat(hostVerbs, linkVerbs, guestVerbs, userVerbs, expectations)
}

func (s *Scenario) parse(script string) error {
	s.config = settings{mode: ha.ModeWitness, resync: time.Second, ppm: map[ha.NodeID]int64{}}
	known := verbs()
	last, begun := time.Duration(0), false
	for i, text := range strings.Split(script, "\n") {
		text, _, _ = strings.Cut(text, "#")
		words := strings.Fields(text)
		if len(words) == 0 {
			continue
		}
		fail := func(err error) error { return fmt.Errorf("script:%d: %q: %w", i+1, strings.TrimSpace(text), err) }
		m, rest, timed, err := parseMoment(words)
		if err == nil && timed && m.from == fromBeginning && m.at < last {
			err = fmt.Errorf("the time %v is before the previous line's %v", m.at, last)
		}
		switch {
		case err != nil:
			return fail(err)
		case !timed && !begun:
			if err := s.setting(words); err != nil {
				return fail(err)
			}
			continue
		case !timed && words[0] != "expect":
			return fail(fmt.Errorf("the event needs a time, as in \"10s\" or \"+2s\""))
		}
		e := event{line: i + 1, moment: m, text: strings.Join(rest, " ")}
		if e.verb, e.args, err = match(known, rest, s.config.guests); err != nil {
			return fail(err)
		}
		begun = true
		if m.from == fromBeginning {
			last = m.at
		}
		s.events = append(s.events, e)
	}
	switch {
	case len(s.config.guests) == 0:
		return fmt.Errorf("script: no guest: add \"guest g0 on node-a\" before the first event")
	case len(s.events) == 0 || s.events[len(s.events)-1].verb.check == nil:
		return fmt.Errorf("script: the script must end with an expectation")
	}
	return nil
}

func match(known []verb, words []string, guests []guestLine) (*verb, args, error) {
	var nearest string
	best := 0
	for i := range known {
		a, matched, err := known[i].match(words, guests)
		if err == nil {
			return &known[i], a, nil
		}
		if matched > best {
			best, nearest = matched, fmt.Sprintf(": %v (%s)", err, known[i].pattern)
		}
	}
	return nil, args{}, fmt.Errorf("unknown verb%s", nearest)
}

// match parses a script line as this statement. matched is the number of words that fit the
// statement's pattern.
func (v *verb) match(words []string, guests []guestLine) (a args, matched int, err error) {
	a.flags = map[string]bool{}
	rest := words
	for _, want := range strings.Fields(v.pattern) {
		if flag, optional := strings.CutPrefix(want, "["); optional {
			flag = strings.TrimSuffix(flag, "]")
			if len(rest) > 0 && rest[0] == flag {
				a.flags[flag], rest = true, rest[1:]
				matched++
			}
			continue
		}
		if len(rest) == 0 {
			return a, matched, fmt.Errorf("%s is missing", want)
		}
		if err := a.parseArg(want, rest[0], guests); err != nil {
			return a, matched, err
		}
		rest = rest[1:]
		matched++
	}
	if len(rest) > 0 {
		return a, matched, fmt.Errorf("unexpected argument %q", rest[0])
	}
	return a, matched, nil
}

// parseArg parses one word of a line against one word of a pattern.
func (a *args) parseArg(want, word string, guests []guestLine) (err error) {
	bad := fmt.Errorf("%q is not a valid %s", word, strings.ToLower(want))
	id := ha.NodeID(word)
	switch want {
	case "NODE", "HOST", "WITNESS":
		if !(want != "WITNESS" && slices.Contains(nodeNames, id)) && !(want != "NODE" && slices.Contains(witnessNames, id)) {
			return bad
		}
		a.hosts = append(a.hosts, id)
	case "GUEST":
		if !slices.ContainsFunc(guests, func(g guestLine) bool { return string(g.id) == word }) {
			return bad
		}
		a.guests = append(a.guests, ha.GuestID(word))
	case "TIME":
		d, err := time.ParseDuration(word)
		if err != nil || d <= 0 {
			return bad
		}
		a.times = append(a.times, d)
	case "LEVEL":
		if oneOf(word, "none", "restart", "resume") != nil {
			return bad
		}
		a.words = append(a.words, word)
	case "COUNT":
		if a.count, err = strconv.ParseUint(word, 10, 32); err != nil {
			return bad
		}
	case "ALARM":
		a.words = append(a.words, word)
	default:
		if want != word {
			return bad
		}
	}
	return nil
}

func (s *Scenario) setting(words []string) error {
	switch {
	case words[0] == "mode" && len(words) <= 3:
		return s.mode(words[1:])
	case words[0] == "resync" && len(words) == 2:
		d, err := time.ParseDuration(words[1])
		s.config.resync = d
		return err
	case words[0] == "clock" && len(words) == 3:
		n, err := strconv.ParseInt(strings.TrimSuffix(words[2], "ppm"), 10, 64)
		s.config.ppm[ha.NodeID(words[1])] = n
		return err
	case words[0] == "guest" && len(words) >= 4 && words[2] == "on":
		return s.guest(words)
	}
	return fmt.Errorf("unknown setting; the settings are mode, guest, clock and resync")
}

// mode parses "none", "witness", "bias NODE" or "fence DELAY".
func (s *Scenario) mode(words []string) (err error) {
	s.config.mode = ha.TiebreakerMode(strings.Join(words[:min(1, len(words))], ""))
	switch {
	case len(words) == 1 && (s.config.mode == ha.ModeNone || s.config.mode == ha.ModeWitness):
	case len(words) == 2 && s.config.mode == ha.ModePreferredNode && slices.Contains(nodeNames, ha.NodeID(words[1])):
		s.config.bias = ha.NodeID(words[1])
	case len(words) == 2 && s.config.mode == ha.ModeFence:
		s.config.fenceDelay, err = time.ParseDuration(words[1])
	default:
		err = fmt.Errorf("a mode is none, witness, \"bias NODE\" or \"fence TIME\", the delay of the node that fences second")
	}
	return err
}

func (s *Scenario) guest(words []string) error {
	g := guestLine{id: ha.GuestID(words[1]), on: ha.NodeID(words[3]), level: ha.LevelResume, policy: scheduler.RecoveryPolicy{
		Action: scheduler.Resume, Attempts: 3, Backoff: 5 * time.Second, Failback: scheduler.FailbackNever,
	}}
	if !slices.Contains(nodeNames, g.on) {
		return fmt.Errorf("%q is not a valid node", g.on)
	}
	for rest := words[4:]; len(rest) > 0; {
		switch {
		case rest[0] == "idle":
			g.idle, rest = true, rest[1:]
			continue
		case rest[0] == "later":
			g.later, rest = true, rest[1:]
			continue
		case len(rest) == 1:
			return fmt.Errorf("unknown guest flag or missing value: %q", rest[0])
		}
		if err := g.setOption(rest[0], rest[1]); err != nil {
			return err
		}
		rest = rest[2:]
	}
	s.config.guests = append(s.config.guests, g)
	return nil
}

// setOption sets one option of a guest.
func (g *guestLine) setOption(option, value string) (err error) {
	p := &g.policy
	switch option {
	case "level":
		g.level, err = ha.ProtectionLevel(value), oneOf(value, "none", "restart", "resume")
	case "priority":
		p.Priority, err = strconv.Atoi(value)
	case "after":
		p.After = append(p.After, value)
	case "attempts":
		p.Attempts, err = strconv.Atoi(value)
	case "action":
		p.Action, err = scheduler.FailoverStartMethod(value), oneOf(value, "resume", "restart", "leave")
	case "failback":
		p.Failback = scheduler.FailbackWhenSynced
		p.Settle, err = time.ParseDuration(value)
	default:
		err = fmt.Errorf("unknown guest option %q", option)
	}
	return err
}

func oneOf(word string, words ...string) error {
	if slices.Contains(words, word) {
		return nil
	}
	return fmt.Errorf("%q is not one of %v", word, words)
}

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
