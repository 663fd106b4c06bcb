package sweep

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"
	"strconv"
	"strings"
	"time"

	"vmctl/node/api"
	"vmctl/packaging/lab"
	"vmctl/vm/specs"
	"vmctl/vm/wait"
)

// In the sweep, the guest runs on the source, which also gets the request.
const (
	sweptGuest   = "web"
	source       = "a"
	firstPartner = "b"
)

func (op operation) destination() string {
	if op.toThird {
		return "c"
	}
	return firstPartner
}

// crash is one case of the sweep. Without a point, it is the run that counts the points.
type crash struct {
	hosts     int
	operation operation
	fault     fault
	point     point
}

func (c crash) String() string {
	return strings.TrimRight(fmt.Sprintf("%d/%s/%s/%s", c.hosts, c.operation.name, c.fault, c.point), "/")
}

func parseCrash(name string) (c crash, _ error) {
	fields := append(strings.SplitN(name, "/", 4), "", "", "")
	hosts, err := strconv.Atoi(fields[0])
	op, opErr := findOperation(fields[1])
	if err := errors.Join(err, opErr); err != nil {
		return c, fmt.Errorf("read %q as HOSTS/OPERATION/FAULT/POINT: %w", name, err)
	}
	return crash{hosts, op, fault(fields[2]), point(fields[3])}, nil
}

// at returns the cases for the points of the run c.
func (c crash) at(points []point) (crashes []crash) {
	for _, p := range points {
		for _, f := range faultsAt(p, source, c.operation.destination()) {
			kind, victims := f.parts()
			if c.operation.readmit == nil || kind != staysDead && !slices.Contains(victims, string(rune('a'+c.hosts-1))) { // one host is dead already
				crashes = append(crashes, crash{c.hosts, c.operation, f, p})
			}
		}
	}
	return crashes
}

// errMissed means that an operation has ended well without passing the point, because the point depends on timing.
var errMissed = errors.New("the point was not reached")

// stage creates the guest and prepares an operation. It returns the facts before the operation, and its changes.
func (s *site) stage(ctx context.Context, op operation) (_ *call, before, changes facts, err error) {
	c := &call{
		site: s, client: s.clients[s.A], host: source, id: sweptGuest, name: sweptGuest, destination: op.destination(), unused: "new",
		size: smallGuest, growth: 1 << 20,
	}
	level, partner := cmp.Or(op.level, specs.ProtectRestart), ""
	if !s.isPair() {
		partner = firstPartner
	}
	var v view
	runs := true
	settle := func(ctx context.Context, _ *call) (err error) {
		if v, err = s.settle(ctx, nil); err == nil {
			runs = v.facts[sweptGuest+"/run"] != ""
		}
		return err
	}
	steps := []step{func(ctx context.Context, c *call) error { return c.createGuest(ctx, sweptGuest, level, partner) }, start, settle}
	if partner != "" {
		steps = append(steps, func(ctx context.Context, c *call) error { return c.setProtection(ctx, "replica_on", "") })
	}
	steps = append(steps, func(ctx context.Context, _ *call) error { return s.awaitWrites(ctx, s.began, 2, sweptGuest) })
	for _, prepare := range op.prepare {
		steps = append(steps, prepare, settle)
	}
	for _, step := range append(steps, settle) {
		if err := step(ctx, c); err != nil {
			return nil, nil, nil, fmt.Errorf("prepare the operation: %w", err)
		}
	}
	if runs && !c.captured.to.IsZero() { // a return to the captured state must be visible
		err = s.awaitWrites(ctx, c.captured.to, 3, sweptGuest)
	}
	if err == nil && op.lead != nil {
		err = op.lead(ctx, c)
	}
	c.before, changes = v.facts, facts{}
	for key, value := range v.facts {
		if property, found := strings.CutPrefix(key, sweptGuest+"/"); found && op.copies && !isPlacement(key) {
			changes[c.unused+"/"+property] = value
		}
	}
	maps.Copy(changes, op.changes(c))
	return c, v.facts, changes, err
}

// pointTimeout is how long a case waits for its point once the site has come to rest. In the run that counted the points,
// the test may have noticed the rest later.
const pointTimeout = time.Second

// request is an operation's request in progress.
type request struct {
	done chan struct{}
	err  error // valid once done is closed
}

func (r *request) hasSucceeded() bool {
	select {
	case <-r.done:
		return r.err == nil
	default:
		return false
	}
}

// run runs the case, makes all checks, and returns the points that the operation has passed.
func (s *site) run(ctx context.Context, c crash) ([]point, error) {
	call, before, changes, err := s.stage(ctx, c.operation)
	if err != nil {
		return nil, err
	}
	s.content = c.operation.content
	untilPoint, reached := context.WithCancel(ctx)
	defer reached()
	recorder := newPointRecorder(s, c, reached)
	s.recorder.Store(recorder)
	defer s.recorder.Store(nil)

	r := &request{done: make(chan struct{})}
	requestCtx, cancel := context.WithTimeout(ctx, 2*s.patience)
	defer func() { cancel(); <-r.done }()
	s.note("request: %s", c.operation.name)
	go func() {
		defer close(r.done)
		r.err = c.operation.request(requestCtx, call)
		s.note("reply: %v", r.err)
	}()
	expect := func(now facts) error { return checkAtomic(now, before, changes, r.hasSucceeded(), s.failed) }

	select {
	case <-untilPoint.Done():
	case <-r.done:
		if err = r.err; c.operation.readmit != nil {
			break
		}
		if err == nil && c.point != replied {
			_, err = s.settle(untilPoint, expect)
		}
		if err == nil && c.point == tidied {
			_, err = s.awaitTidy(ctx, expect)
		} else if err == nil && c.point != replied && c.point != "" {
			wait.Sleep(untilPoint, pointTimeout)
		}
	}
	isReached := recorder.disarm() || (c.point == replied || c.point == tidied) && err == nil
	points := append(recorder.points(), replied, tidied)
	s.note("points:\n\t%s", strings.ReplaceAll(strings.Trim(fmt.Sprint(points), "[]"), " ", "\n\t"))
	if isReached {
		states := []facts{before.with(changes)}
		if !r.hasSucceeded() {
			states = append(states, before)
		}
		err = s.inject(ctx, c.fault, protectedRunners(before, states...), slices.Contains(withoutFailover, c.operation.name))
	} else if s.recorder.Store(nil); err != nil {
		err = fmt.Errorf("without a fault: %w", err)
	}
	if err != nil {
		return points, err
	}
	if <-r.done; requestCtx.Err() != nil && r.err != nil {
		return points, fmt.Errorf("the request does not return: %w", r.err)
	}
	if readmit := c.operation.readmit; readmit != nil {
		if err := readmit(ctx, call, r.hasSucceeded()); err != nil {
			return points, err
		}
	}
	if resume := c.operation.resume; resume != nil {
		if err := resume(ctx, call); err != nil {
			return points, err
		}
	}
	if err := s.check(ctx, expect); err != nil || isReached || c.point == "" {
		return points, err
	}
	return points, errMissed
}

// withoutFailover lists the operations that need a resync, during which the manual promises no automatic failover.
var withoutFailover = []string{"restore", "upgrade"}

// inject makes hosts fail, and brings them back. If the victim stays dead at first, the given guests must run without it.
// With mayNeedCommand, it is enough that the survivor names the command that starts them.
func (s *site) inject(ctx context.Context, f fault, mustRun []string, mayNeedCommand bool) (err error) {
	kind, names := f.parts()
	var victims []*lab.Host
	for _, name := range names {
		if s.Node(name) == nil {
			return fmt.Errorf("the fault %q names no host of the site", f)
		}
		victims = append(victims, s.Node(name))
	}
	if kind == agentKill {
		err = s.killAgent(victims[0])
	} else {
		err = s.cutPower(ctx, victims...)
	}
	if s.recorder.Store(nil); err != nil {
		return err
	}
	if kind == staysDead {
		since := time.Now().Add(*lease) // by then, the guests need a new lease
		if err := s.await(ctx, func() error {
			if mayNeedCommand && s.namesPromotion(ctx) {
				return nil
			}
			return s.checkWrites(since, 1, mustRun...)
		}); err != nil {
			return fmt.Errorf("no failover while %s is dead: %w; %s", names[0], err, s.survivorSummary(ctx))
		}
	}
	return s.powerOn(ctx, victims...)
}

func (s *site) namesPromotion(ctx context.Context) bool {
	status, _ := s.clients[s.LiveNodes()[0]].Status(ctx) // survivorSummary reports an error
	return slices.ContainsFunc(status.VMs, func(v api.VM) bool { return v.Promote != nil })
}

func (s *site) survivorSummary(ctx context.Context) string {
	status, err := s.clients[s.LiveNodes()[0]].Status(ctx)
	if err != nil {
		return err.Error()
	}
	return status.Node.Name + " reports: " + status.Summary
}
