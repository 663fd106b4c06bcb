package crashes

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"regexp"
	"slices"
	"strings"
	"testing/synctest"
	"time"

	"vmctl/node/service/agenttest"
	"vmctl/vm/specs"
)

// A point is the Nth equal step of a host since the request. Numbers count equal steps only, so that a name stays valid when
// unrelated steps change their order.
type point struct {
	agenttest.Step
	n int
}

func (p point) String() string { return fmt.Sprint(p.Step, ":", p.n) }

// A fault is what happens at a point.
type fault string

const (
	powerCut  fault = "cut"      // the host loses power, and returns at once
	siteCut   fault = "cut-all"  // all hosts do
	staysDead fault = "dead"     // the host loses power, and returns only when the protected guests run without it
	agentKill fault = "kill"     // the agent is killed, and starts again at once
	isolation fault = "isolate"  // the host loses its links for longer than a lease
	hostLost  fault = "lost"     // the host loses power for good, and an operator runs what vmctl prints
	twoLost   fault = "lost-two" // so does a second host, or the witness
)

// faultsAt leaves out the faults that lead to the same state as one at another point. A message stores nothing, so it matters
// only to those who survive. A commit is seen by others only through a message.
func faultsAt(p point, op operation) []fault {
	switch {
	case p.Kind == agenttest.BeforeCommit:
		return []fault{powerCut, agentKill}
	case p.Kind == agenttest.AfterCommit && op.outcome != nil: // a procedure has its own operator
		return []fault{siteCut, agentKill, staysDead}
	case p.Kind == agenttest.AfterCommit:
		return []fault{siteCut, agentKill, staysDead, hostLost, twoLost}
	}
	return []fault{staysDead, isolation, agentKill}
}

// crash is one case of the sweep. Without a fault, it is the run that lists the points.
type crash struct {
	operation operation
	point     point
	fault     fault
}

// routine matches the steps on which no decision depends, and those that repeat without an operation.
var routine = regexp.MustCompile(`:commit(ted)?:(events|lineage)\.|:GET/`)

// These limit how many repetitions of a step are points. Each commit and each message of the lease protocol has another meaning.
const (
	maxDecisiveRepeats = 24
	maxRepeats         = 2
)

// recorder lists the points of one operation, and injects a fault at one of them.
type recorder struct {
	crash   crash
	hosts   []string
	counts  map[agenttest.Step]int
	passed  []point
	reached chan struct{}
}

// record begins to watch the steps of all hosts.
func (s *site) record(c crash) *recorder {
	r := &recorder{crash: c, hosts: s.hostNames(), counts: map[agenttest.Step]int{}, reached: make(chan struct{})}
	s.OnStep(r.decide)
	return r
}

// result returns the points of a case whose checks have returned err.
func (r *recorder) result(err error) ([]point, error) {
	if err == nil && r.crash.fault != "" && !r.isReached() {
		err = errMissed
	}
	return r.passed, err
}

func (r *recorder) decide(step agenttest.Step) *agenttest.Fault {
	if routine.MatchString(step.String()) {
		return nil
	}

	r.counts[step]++
	p := point{step, r.counts[step]}
	isDecisive := step.Kind != agenttest.BeforeSend || strings.HasPrefix(step.Subject, "ha.")
	if p.n <= maxRepeats || (isDecisive && p.n <= maxDecisiveRepeats) {
		r.passed = append(r.passed, p)
	}
	if p != r.crash.point {
		return nil
	}

	close(r.reached)
	switch r.crash.fault {
	case agentKill:
		return &agenttest.Fault{Kind: agenttest.AgentKill, Hosts: r.victims()}
	case isolation:
		return &agenttest.Fault{Kind: agenttest.Isolation, Hosts: r.victims()}
	}
	return &agenttest.Fault{Kind: agenttest.PowerCut, Hosts: r.victims()}
}

func (r *recorder) victims() []string {
	switch r.crash.fault {
	case siteCut:
		return r.hosts
	case twoLost:
		return []string{r.crash.point.Host, secondVictim(r.hosts, r.crash.point.Host)}
	}
	return []string{r.crash.point.Host}
}

func (r *recorder) isReached() bool {
	select {
	case <-r.reached:
		return true
	default:
		return false
	}
}

// stage creates the guest, and prepares an operation.
func (s *site) stage(op operation) (v view, err error) {
	level := cmp.Or(op.level, specs.ProtectRestart)
	var steps []step
	switch op.guest {
	case runningGuest:
		steps = []step{create(level, false), placeReplica, act("start")}
	case stoppedGuest:
		steps = []step{create(level, false), placeReplica}
	case stoppedGuestWithDisk:
		steps = []step{create(specs.ProtectNone, true), writeBootData, setProtection("level", level), placeReplica}
	}

	for _, prepare := range append(steps, op.prepare...) {
		err = prepare(s.T.Context(), s)
		if err != nil {
			return v, fmt.Errorf("prepare the operation: %w", err)
		}
	}
	if s.Second != nil { // the guest may be there, and the hosts here may be off
		return v, nil
	}
	return s.settle(nil)
}

// placeReplica checks that the placement has chosen b, as the table of operations expects.
func placeReplica(ctx context.Context, s *site) error {
	g, err := s.A.Guests.Lookup(sweptGuest)
	if err == nil && s.A.Peers.PartnerOf(g.ID) != "b" {
		return fmt.Errorf("the partner is %q", s.A.Peers.PartnerOf(g.ID))
	}
	return err
}

// request is an operation's request in progress.
type request struct {
	done chan struct{}

	// These are valid once done is closed.
	err         error
	hasTimedOut bool
}

func (s *site) send(name string, call step) *request {
	s.Note("request: %s", name)
	r := &request{done: make(chan struct{})}
	go func() {
		defer close(r.done)
		ctx, cancel := context.WithTimeout(s.T.Context(), 2*patience)
		defer cancel()

		r.err = call(ctx, s)
		r.hasTimedOut = ctx.Err() != nil
		s.Note("reply: %v", r.err)
	}()
	return r
}

func (r *request) wait() error {
	<-r.done
	if r.hasTimedOut {
		return fmt.Errorf("the request does not return: %w", r.err)
	}
	return nil
}

func (r *request) hasSucceeded() bool { return r.hasReturned() && r.err == nil }

func (r *request) hasReturned() bool {
	select {
	case <-r.done:
		return true
	default:
		return false
	}
}

// errMissed means that an operation has ended well without passing the point, which depends on the order of goroutines.
var errMissed = errors.New("the point was not reached")

// run runs a case, makes all checks, and returns the points that the operation has passed.
func (s *site) run(c crash) ([]point, error) {
	before, err := s.stage(c.operation)
	if err != nil {
		return nil, err
	}

	if c.operation.outcome != nil {
		return s.runProcedure(c, before)
	}
	if c.operation.copies {
		c.operation.changes = before.facts.withCopy(c.operation.changes)
	}

	recorder := s.record(c)
	r := s.send(c.operation.name, c.operation.request)
	expect := func(now view) error {
		return errors.Join(checkAtomic(now.facts, before.facts, c.operation.changes, r.hasSucceeded(), s.failedHosts), s.checkBoots(c, now))
	}
	err = s.awaitPoint(recorder, r, expect)
	s.OnStep(nil)
	if recorder.isReached() && (c.fault == hostLost || c.fault == twoLost) {
		return recorder.result(s.runWithOperator(recorder))
	}
	if recorder.isReached() {
		err = s.recover(recorder, before)
	}
	if err != nil {
		return nil, err
	}

	err = r.wait()
	if err != nil {
		return nil, err
	}
	if c.operation.isRepeated && s.runsDespiteItsStop() {
		r.err = c.operation.request(s.T.Context(), s)
	}

	return recorder.result(s.check(expect))
}

// awaitPoint returns when the fault has happened, or else when the operation has ended well and the site is at rest.
func (s *site) awaitPoint(recorder *recorder, r *request, expect func(view) error) error {
	select {
	case <-recorder.reached:
		return nil
	case <-r.done:
	}

	deadline := time.Now().Add(patience)
	for interval := 50 * time.Millisecond; ; interval = min(2*interval, 2*time.Second) {
		synctest.Wait()
		if recorder.isReached() {
			return nil
		}
		if r.err != nil {
			return fmt.Errorf("without a fault: %w", r.err)
		}

		v, err := s.observe()
		if err == nil {
			err = expect(v)
		}
		if err == nil || time.Now().After(deadline) {
			return err
		}

		select {
		case <-recorder.reached:
		case <-time.After(interval):
		}
	}
}

func (s *site) runsDespiteItsStop() bool {
	time.Sleep(outage)
	guest, err := s.A.Client.VM(s.T.Context(), sweptGuest)
	return err == nil && !guest.Run && guest.State == "running"
}

func (s *site) hostNames() (names []string) {
	for _, n := range s.Agents {
		names = append(names, n.Node)
	}
	if len(names) == 2 {
		names = append(names, agenttest.WitnessHost)
	}
	if s.Second != nil {
		names = append(names, agenttest.SecondSite)
	}
	return names
}

// outage is long enough for any survivor to have acted on a failure.
const outage = 5 * time.Second

// recover brings the victims of a fault back.
func (s *site) recover(r *recorder, before view) error {
	s.failedHosts = r.victims()
	switch r.crash.fault {
	case isolation:
		time.Sleep(outage)
		s.Heal()
		return nil
	case staysDead:
		time.Sleep(outage)
		err := s.Await(patience, func() error { return s.checkFailover(before, r.crash.operation) })
		if err == nil {
			_, err = s.followAdviceToLook()
		}
		if err != nil {
			return err
		}
	}

	s.Start(r.victims()...)
	return nil
}

// checkFailover checks that the guest executes, if it is to run with protection both before and after the operation.
func (s *site) checkFailover(before view, op operation) error {
	for _, f := range []facts{before.facts, before.facts.with(op.changes)} {
		if op.withoutFailover || f[sweptGuest+"/run"] == "" || f[sweptGuest+"/level"] == specs.ProtectNone {
			return nil
		}
	}

	_, isExecuting := s.QEMU.Execution(before.guests[0].UUID)
	if !isExecuting {
		return fmt.Errorf("no failover while %s is dead", s.failedHosts[0])
	}
	return nil
}

// checkBoots checks that a guest has kept its memory, unless a host has lost its power or its links.
func (s *site) checkBoots(c crash, now view) error {
	mayBoot := c.operation.reboots || slices.Contains([]fault{powerCut, siteCut, staysDead, isolation}, c.fault)
	for _, guest := range now.guests {
		execution, isExecuting := s.QEMU.Execution(guest.UUID)
		if isExecuting && execution.Boot > 1 && !mayBoot {
			return fmt.Errorf("%s has booted again", guest.Name)
		}
	}
	return nil
}
