//go:build long

package sweep

import (
	"context"
	"errors"
	"flag"
	"fmt"
	"maps"
	"math/rand/v2"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"vmctl/node/api"
	"vmctl/packaging/lab"
	"vmctl/vm/specs"
	"vmctl/vm/wait"
)

var (
	firstSeed = flag.Uint64("random.first", 1, "the first seed of TestRandomOperations")
	seeds     = flag.Uint64("random.seeds", 3, "how many seeds to run; they take turns on 2, 3 and 4 hosts")
	steps     = flag.Int("random.operations", 30, "how many operations each seed requests")
	large     = flag.Bool("random.large", false, "give the first guest 4 GiB of memory and a disk of 10 GiB")
	again     = flag.Bool("random.again", false, "run the seeds even if the journal has their results, and print their requests and faults")
)

var largeGuest = guestSize{memory: 4 << 30, disk: 10 << 30, data: 256 << 20}

const (
	maxGuests  = 4
	maxOverlap = 3 // requests in progress
)

// TestRandomOperations requests random operations from any host, without waiting for replicas, and often without waiting
// for the previous reply. Hosts lose their power, their agents or their links meanwhile. Any request may fail.
func TestRandomOperations(t *testing.T) {
	b := newBatch(t)
	var jobs []job
	for _, hosts := range []int{2, 3, 4} {
		for seed := *firstSeed; seed < *firstSeed+*seeds; seed++ {
			options := fmt.Sprintf("-random.first %d -random.seeds 1 -random.operations %d -random.large=%t", seed, *steps, *large)
			if 2+int(seed%3) != hosts || !b.isInShare(options) {
				continue
			}
			if *again {
				delete(b.results, options)
			}
			jobs = append(jobs, job{options, fmt.Sprintf("make sweep-random SWEEP='%s -random.again'", options), func(b *bench) ([]point, error) {
				return nil, b.run(t.Context(), options, hosts, func(s *site) error {
					r := &randomRun{site: s, random: rand.New(rand.NewPCG(seed, 0)), sizes: map[string]guestSize{}}
					err := r.run(t.Context())
					t.Logf("seed %d on %d hosts: %d of %d operations have succeeded, under %d faults", seed, hosts, r.successes.Load(), *steps, r.faults)
					if *again {
						t.Log(strings.Join(s.diary, "\n"))
					}
					return err
				})
			}})
		}
	}
	b.run("seeds", jobs)
}

// randomRun is the scenario of one seed. Its choices depend only on the seed, and never on the outcome of a request.
type randomRun struct {
	*site
	random    *rand.Rand
	sizes     map[string]guestSize // of the guests that exist if all requests succeed
	faults    int
	successes atomic.Int32

	writesMu sync.Mutex
	writes   map[string][]write // by the key of a fact
}

// write is a request's attempt to set a fact.
type write struct {
	value        string
	began, ended time.Time
	err          error
}

// anyValue is written by a request whose effect on a fact the test does not follow.
const anyValue = "*"

func (r *randomRun) run(ctx context.Context) error {
	if err := r.createFirstGuests(ctx); err != nil {
		return fmt.Errorf("prepare the guests: %w", err)
	}
	var requests, injector sync.WaitGroup
	var faultErr error
	faults, slots := make(chan func() error, *steps), make(chan struct{}, maxOverlap)
	injector.Go(func() {
		for inject := range faults {
			if faultErr == nil {
				faultErr = inject()
			}
		}
	})
	for i := range *steps {
		if r.random.IntN(8) == 0 {
			faults <- r.chooseFault(ctx)
		}
		op, c := r.chooseOperation(i)
		done := make(chan struct{})
		slots <- struct{}{}
		requests.Go(func() { defer func() { <-slots; close(done) }(); r.request(ctx, op, c) })
		if overlaps := r.random.IntN(3) == 0; !overlaps {
			select {
			case <-done:
			case <-time.After(5 * time.Second):
			}
		}
		time.Sleep(r.upTo(300 * time.Millisecond))
	}
	close(faults)
	injector.Wait()
	requests.Wait()
	if faultErr != nil {
		return faultErr
	}
	return r.check(ctx, r.checkFacts)
}

func (r *randomRun) upTo(limit time.Duration) time.Duration {
	return time.Duration(r.random.Int64N(int64(limit)))
}

func pick[T any](random *rand.Rand, choices []T) T { return choices[random.IntN(len(choices))] }

func (r *randomRun) createFirstGuests(ctx context.Context) error {
	for i, level := range []string{specs.ProtectRestart, specs.ProtectResume} {
		id := fmt.Sprint("first", i)
		c := &call{site: r.site, client: r.clients[pick(r.random, r.Nodes())], name: id, size: smallGuest}
		if *large && i == 0 {
			c.size = largeGuest
		}
		if err := c.createGuest(ctx, id, level, ""); err != nil {
			return err
		}
		if err := start(ctx, c); err != nil {
			return err
		}
		r.sizes[id] = c.size
	}
	v, err := r.settle(ctx, nil)
	r.writes = map[string][]write{}
	for key, value := range v.facts {
		r.writes[key] = []write{{value: value}}
	}
	return err
}

func (r *randomRun) chooseOperation(step int) (operation, *call) {
	// Starts are more frequent, because new guests are stopped, and several operations stop their guest.
	isForSweepOnly := func(op operation) bool { return op.content != noContent || op.lead != nil }
	choices := slices.DeleteFunc(operationsOn(len(r.Nodes())), isForSweepOnly)
	starts := choices[slices.IndexFunc(choices, func(op operation) bool { return op.name == "start" })]
	starts.prepare = nil
	choices = slices.DeleteFunc(append(choices, starts, starts, starts), func(op operation) bool {
		return len(r.sizes) >= maxGuests && (op.copies || op.name == "create") || len(r.sizes) == 1 && op.name == "remove"
	})
	op, id, h := pick(r.random, choices), pick(r.random, slices.Sorted(maps.Keys(r.sizes))), pick(r.random, r.Nodes())
	c := &call{
		site: r.site, client: r.clients[h], host: h.Name, id: id, name: id, unused: fmt.Sprint("g", step), size: r.sizes[id], growth: int64(step+1) << 20,
	}
	c.destination = pick(r.random, r.Nodes()).Name
	switch {
	case op.name == "remove":
		delete(r.sizes, id)
	case op.name == "create":
		c.size, r.sizes[c.unused] = smallGuest, smallGuest
	case op.copies:
		r.sizes[c.unused] = c.size
	}
	return op, c
}

// A request that meets a dead host or a busy guest is repeated, or an outage would use up most of a seed.
const (
	maxAttempts = 6
	retryDelay  = 500 * time.Millisecond
)

// request runs an operation with its preparations, and records what they may have changed.
func (r *randomRun) request(ctx context.Context, op operation, c *call) {
	ctx, cancel := context.WithTimeout(ctx, 2*r.patience)
	defer cancel()
	for _, prepare := range op.prepare {
		if op.copies {
			if r.attempt(ctx, "prepare "+op.name, prepare, c, nil) != nil {
				return
			}
			continue
		}
		_ = r.attempt(ctx, "prepare "+op.name, prepare, c, func(*call) facts { return facts{c.id + "/run": anyValue, c.id + "/data": anyValue} })
	}
	changes := op.changes
	switch op.name {
	case "restore":
		changes = func(*call) facts {
			return facts{c.id + "/run": anyValue, c.id + "/data": anyValue, c.id + "/disk0": anyValue, c.id + "/replica-on": anyValue}
		}
	case "rotate-keys": // the final check compares the nodes' keys
		changes = nil
	case "drain":
		changes = nil
		defer func() { _, _ = c.client.Maintenance(ctx, false) }() // if this fails, the final check ends the maintenance
	}
	if r.attempt(ctx, op.name, op.request, c, changes) == nil {
		r.successes.Add(1)
	}
}

func (r *randomRun) attempt(ctx context.Context, what string, request step, c *call, changes func(*call) facts) (err error) {
	for range maxAttempts {
		r.lookUpGuest(ctx, c)
		r.note("request on %s: %s %s (destination %s, new %s)", c.host, what, c.name, c.destination, c.unused)
		began := time.Now()
		err = request(ctx, c)
		r.note("reply to %s %s: %v", what, c.name, err)
		if changes != nil {
			r.record(changes(c), began, err)
		}
		if err == nil || api.AsError(err).Code != api.Unreachable && !strings.Contains(err.Error(), "(job ") || !wait.Sleep(ctx, retryDelay) {
			break
		}
	}
	return err
}

// lookUpGuest finds the guest's present name, and replaces a destination that is its owner.
func (r *randomRun) lookUpGuest(ctx context.Context, c *call) {
	guests, _ := c.client.VMs(ctx) // the request reports a dead agent
	for _, v := range guests {
		if r.noteCheckpoint(v); guestID(v.Name) != c.id {
			continue
		}
		if c.name = v.Name; v.Owner == c.destination {
			c.destination = r.Nodes()[(slices.Index(r.Nodes(), r.Node(v.Owner))+1)%len(r.Nodes())].Name
		}
	}
}

func (r *randomRun) record(changes facts, began time.Time, err error) {
	r.writesMu.Lock()
	defer r.writesMu.Unlock()
	for key, value := range changes {
		r.writes[key] = append(r.writes[key], write{value, began, time.Now(), err})
	}
}

// checkFacts checks that no successful request was undone, except by a request that may have come later.
func (r *randomRun) checkFacts(now facts) error {
	for key, writes := range r.writes {
		if id := subjectOf(key); isPlacement(key) || key != id && now[id] == "" || strings.HasSuffix(key, "/restored") {
			continue
		}
		isPossible := func(w write) bool {
			mayBeInTransit := w.err != nil && (api.AsError(w.err).Code == api.Unreachable || errors.Is(w.err, context.DeadlineExceeded))
			return (w.value == anyValue || w.value == now[key]) && (mayBeInTransit ||
				!slices.ContainsFunc(writes, func(later write) bool { return later.err == nil && later.began.After(w.ended) }))
		}
		if slices.ContainsFunc(writes, func(w write) bool { return w.err == nil }) && !slices.ContainsFunc(writes, isPossible) {
			return fmt.Errorf("a request has reported success, but %s is %q after the requests %v", key, now[key], writes)
		}
	}
	return nil
}

func (w write) String() string {
	return fmt.Sprintf("%q at %s (success: %t)", w.value, w.began.Format("15:04:05.000"), w.err == nil)
}

// chooseFault returns a function that injects a fault, and repairs it after a while.
func (r *randomRun) chooseFault(ctx context.Context) func() error {
	r.faults++
	hosts := slices.Clone(r.members())
	r.random.Shuffle(len(hosts), func(i, j int) { hosts[i], hosts[j] = hosts[j], hosts[i] })
	kind, delay, duration := r.random.IntN(8), r.upTo(200*time.Millisecond), r.upTo(3**lease)
	victims := hosts[:1]
	inject := func() error { return r.cutPower(ctx, victims...) }
	repair := func() error { return r.powerOn(ctx, victims...) }
	switch kind {
	case 0:
		victims = hosts[:2]
	case 1:
		inject = func() error { return r.killAgent(hosts[0]) }
	case 2, 3:
		inject, repair = func() error { return r.partition(ctx, hosts[0], hosts[1:2]) }, func() error { return r.heal(ctx) }
	case 4:
		inject, repair = func() error { return r.partition(ctx, hosts[0], hosts[1:]) }, func() error { return r.heal(ctx) }
	}
	return func() error {
		time.Sleep(delay)
		if err := inject(); err != nil {
			return err
		}
		time.Sleep(duration)
		return repair()
	}
}

func (s *site) partition(ctx context.Context, h *lab.Host, others []*lab.Host) (err error) {
	for _, other := range others {
		s.markFailed("partition", h, other)
		err = errors.Join(err, s.Partition(ctx, h, other))
	}
	return err
}

func (s *site) heal(ctx context.Context) error {
	s.note("the partition ends")
	return s.HealFaults(ctx)
}
