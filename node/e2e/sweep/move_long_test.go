//go:build long

package sweep

import (
	"context"
	"encoding/json"
	"errors"
	"flag"
	"fmt"
	"regexp"
	"slices"
	"strings"
	"testing"
	"time"

	"vmctl/node/api"
	"vmctl/packaging/lab"
	"vmctl/vm/specs"
	"vmctl/vm/wait"
)

var (
	moveSample = flag.Int("move.sample", 0, "run only this many cases of TestMoveBetweenSites in each direction")
	moveCases  = flag.String("move.cases", "", "run only the cases of TestMoveBetweenSites whose names match this regular expression")
)

// twoSites is a pair with a witness, and host c as the site that accepts it.
type twoSites struct {
	*site
	hq     *lab.Host
	guests int
}

// TestMoveBetweenSites interrupts `dr move` at each of its points, in both directions. The guest must then run at one site, with
// every acknowledged write and without a command.
func TestMoveBetweenSites(t *testing.T) {
	ctx := t.Context()
	var s *twoSites
	defer func() {
		if s != nil {
			_ = s.close()
		}
	}()
	run := func(isFailback bool, f fault, p point) (points []point, err error) {
		if s == nil {
			if s, err = newTwoSites(ctx); err != nil {
				t.Fatal(err)
			}
		}
		if points, err = s.move(ctx, isFailback, f, p); err != nil && !errors.Is(err, errMissed) {
			t.Errorf("failback=%t/%s/%s: %v\n%s", isFailback, f, p, err, s.describe())
			_, s = s.close(), nil
		}
		return points, err
	}
	for _, isFailback := range []bool{false, true} {
		points, _ := run(isFailback, "", "")
		var cases []crash
		for _, p := range points {
			for _, f := range moveFaultsAt(p) {
				if regexp.MustCompile(*moveCases).MatchString(fmt.Sprintf("failback=%t/%s/%s", isFailback, f, p)) {
					cases = append(cases, crash{fault: f, point: p})
				}
			}
		}
		total, missed := len(cases), 0
		if cases = shuffled(cases, *sampleSeed); *moveSample > 0 {
			cases = cases[:min(total, *moveSample)]
		}
		for _, c := range cases {
			began := time.Now()
			_, err := run(isFailback, c.fault, c.point)
			if t.Logf("failback=%t/%s/%s: %.0f s, %.40v", isFailback, c.fault, c.point, time.Since(began).Seconds(), err); errors.Is(err, errMissed) {
				missed++
			}
		}
		t.Logf("failback=%t has %d points and %d cases; %d ran, and %d of them missed their point", isFailback, len(points), total, len(cases), missed)
	}
}

// moveFaultsAt cuts the power of the whole site, and of the host alone, at each of a host's commits and syncs.
func moveFaultsAt(p point) []fault {
	switch host, _, kind := p.parts(); {
	case kind != commit && kind != syncFile && kind != syncDir:
		return nil
	case host == "c":
		return []fault{powerCut + "-c"}
	case host == "a" && kind == commit:
		return []fault{powerCut + "-ab", staysDead + "-a"}
	}
	return []fault{powerCut + "-ab"}
}

func newTwoSites(ctx context.Context) (*twoSites, error) {
	one, err := newSiteWith(ctx, 3, func(s *site) error { return (&twoSites{site: s, hq: s.Node("c")}).connect(ctx) })
	if err != nil {
		return nil, err
	}
	return &twoSites{site: one, hq: one.Node("c")}, nil
}

func (s *twoSites) connect(ctx context.Context) error {
	if err := errors.Join(s.powerOn(ctx, s.Witness), s.pairUp(ctx), s.AddWitness(ctx)); err != nil {
		return err
	}
	var link api.ConsoleLink
	out, err := s.hq.RunVmctl(ctx, "--output", "json", "console", "enable")
	if err = errors.Join(err, json.Unmarshal([]byte(out), &link)); err != nil {
		return err
	}
	source, err := api.DRClient{Client: s.clients[s.hq]}.Accept(ctx, "shop", api.DRAcceptOptions{})
	if err != nil {
		return err
	}
	return errorOf(api.DRClient{Client: s.clients[s.A]}.AddSite(ctx, "hq", api.DRSiteOptions{
		URLs: []string{s.hq.Addr}, Fingerprints: []string{link.Fingerprint}, Token: source.Token,
	}))
}

func (s *twoSites) describe() string {
	text := strings.Join(s.diary, "\n")
	for _, h := range s.Nodes() {
		text += fmt.Sprintf("\n%s:\n%s", h.Name, lab.LastLines(lab.ReadFileFrom(h.AgentLogPath(), s.logOffsets[h]), 25))
	}
	return text
}

// move runs one case with a guest of its own, and returns the points that the move has passed.
func (s *twoSites) move(ctx context.Context, isFailback bool, f fault, target point) ([]point, error) {
	s.begin()
	s.guests++
	c := &call{site: s.site, client: s.clients[s.A], name: fmt.Sprint("web", s.guests), size: smallGuest}
	client := api.DRClient{Client: c.client, Site: "hq"}
	move := func(ctx context.Context, here bool) error {
		return errorOf(client.Move(ctx, c.name, api.DRMoveOptions{Here: here, StopTimeoutSeconds: 0.05}, func(api.DRProgress) error { return nil }))
	}
	steps := []func() error{
		func() error { return c.createGuest(ctx, c.name, specs.ProtectRestart, "") },
		func() error { return errorOf(s.A.RunVmctl(ctx, "vm", "set", c.name, "--autostart")) },
		func() error { return start(ctx, c) },
		func() error { return errorOf(client.Enable(ctx, c.name, api.DREnableOptions{})) },
		func() error { return errorOf(s.awaitOneHolder(ctx, c.name)) },
	}
	if isFailback {
		steps = append(steps, func() error { return move(ctx, false) }, steps[len(steps)-1])
	}
	for _, step := range steps {
		if err := step(); err != nil {
			return nil, fmt.Errorf("prepare the move: %w", err)
		}
	}
	untilPoint, reached := context.WithCancel(ctx)
	defer reached()
	recorder := newPointRecorder(s.site, crash{fault: f, point: target}, reached)
	s.recorder.Store(recorder)
	defer s.recorder.Store(nil)
	r := &request{done: make(chan struct{})}
	go func() { defer close(r.done); r.err = move(ctx, isFailback); s.note("reply: %v", r.err) }()
	select {
	case <-untilPoint.Done():
	case <-r.done:
		_, _ = s.awaitOneHolder(untilPoint, c.name) // the check below repeats it
	}
	isReached := recorder.disarm()
	if isReached {
		if err := s.interrupt(ctx, f); err != nil {
			return nil, err
		}
	}
	if s.recorder.Store(nil); !isReached && r.err != nil {
		return nil, fmt.Errorf("without a fault: %w", r.err)
	}
	<-r.done
	isAtHome, err := s.awaitOneHolder(ctx, c.name)
	if err == nil && r.err == nil && isAtHome != isFailback {
		err = errors.New("the move has succeeded, and the guest has not moved")
	}
	histories, failure := s.histories()
	_, violation := s.checkHistory(histories, c.name)
	if err = errors.Join(err, failure, violation, s.checkLogs()); err != nil {
		return nil, fmt.Errorf("%w\n%v", err, histories[c.name])
	}
	err = s.remove(ctx, c.name)
	for _, h := range s.Nodes() { // they are named by PID, and PIDs recur
		err = errors.Join(err, h.ClearSerialTraces())
	}
	if err == nil && !isReached && target != "" {
		err = errMissed
	}
	return recorder.points(), err
}

// interrupt cuts the power. A host that stays dead returns after its partner has had time to take over, and to act.
func (s *twoSites) interrupt(ctx context.Context, f fault) error {
	kind, names := f.parts()
	var victims []*lab.Host
	for _, name := range names {
		victims = append(victims, s.Node(name))
	}
	err := s.cutPower(ctx, victims...)
	if s.recorder.Store(nil); kind == staysDead {
		wait.Sleep(ctx, 5**lease)
	}
	return errors.Join(err, s.powerOn(ctx, victims...))
}

// awaitOneHolder waits until the sites agree on the holder, and the guest writes there with a copy at the other site.
func (s *twoSites) awaitOneHolder(ctx context.Context, name string) (isAtHome bool, _ error) {
	since := time.Now()
	err := s.await(ctx, func() error {
		var holders []*lab.Host
		var generations []uint64
		for _, h := range s.Nodes() {
			status, err := s.clients[h].Status(ctx)
			i := slices.IndexFunc(status.DR, func(g api.DRGuest) bool { return g.VM == name })
			if err != nil || i < 0 || status.DR[i].State != api.DRReplicating || status.DR[i].Problem != "" {
				return errors.Join(err, fmt.Errorf("%s reports %+v", h.Name, status.DR))
			}
			if generations = append(generations, status.DR[i].Generation); status.DR[i].Here {
				holders = append(holders, h)
			}
		}
		isAtHome = slices.Equal(holders, []*lab.Host{s.A, s.B})
		if len(slices.Compact(generations)) > 1 || !isAtHome && !slices.Equal(holders, []*lab.Host{s.hq}) {
			return fmt.Errorf("%d hosts claim the guest, in the generations %v", len(holders), generations)
		}
		v, err := s.clients[holders[0]].VM(ctx, name)
		if err == nil && isAtHome {
			err = lab.ReplicaSynced(v)
			if _, missing := s.clients[s.hq].VM(ctx, name); missing == nil {
				err = errors.New("the accepting site has not removed its former guest")
			}
		}
		if jobs, _ := s.clients[holders[0]].Jobs(ctx); err == nil && (v.Filling != nil || slices.ContainsFunc(jobs, isUnfinished)) {
			err = fmt.Errorf("the guest is busy: %+v", jobs)
		}
		return errors.Join(err, s.checkWrites(since, 2, name))
	})
	return isAtHome, err
}

// isUnfinished ignores the return of a guest's protection, which a single host cannot give.
func isUnfinished(job api.Job) bool { return !strings.Contains(job.Operation, "protection") }

func (s *twoSites) remove(ctx context.Context, name string) error {
	return s.await(ctx, func() (err error) {
		for _, h := range []*lab.Host{s.A, s.hq} {
			for _, failure := range []error{
				s.clients[h].Remove(ctx, name, true),
				api.DRClient{Client: s.clients[h]}.Disable(ctx, name, api.DRDisableOptions{DeletePoints: h == s.hq}),
			} {
				if failure != nil && api.AsError(failure).Code != api.NotFound {
					err = errors.Join(err, failure)
				}
			}
		}
		return err
	})
}
