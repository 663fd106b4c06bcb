package recorder_test

import (
	"context"
	"fmt"
	"math/rand/v2"
	"regexp"
	"slices"
	"sync"
	"testing"
	"time"

	"vmctl/node/api"
	"vmctl/node/availability"
	"vmctl/node/cli/clitest"
	_ "vmctl/node/nodetest"
	"vmctl/node/service/agenttest"
	"vmctl/node/task"
	"vmctl/vm/specs"
)

// tolerance is the manual's resolution, in seconds: each change of state is reported within this time.
const tolerance = 2

const leaseSeconds = 2

var levels = map[string]string{"db": specs.ProtectResume, "web": specs.ProtectRestart, "kiosk": specs.ProtectNone}

// second is the test's own record of one guest. It comes from the simulated QEMUs and from the faults, never from an agent.
type second struct {
	isExecuting bool
	isPlanned   bool // a command is at work, and no fault
	isBlind     bool // the test has killed an agent
	isOff       bool // no host has power
	isCalm      bool // the site has had the time to heal
	lacksHost   bool // a pair has only one host
}

// run is a second that repeats until the next run begins.
type run struct {
	from int64
	second
}

// trial puts a site through faults, and keeps its own record.
type trial struct {
	*agenttest.Site
	random *rand.Rand
	ids    map[string]string
	began  time.Time
	steps  [][2]time.Time

	stopLooking func()

	mu        sync.Mutex
	scene     second
	runs      map[string][]run
	hosts     map[string]string // where each guest has executed last
	failovers map[string]int
}

func newTrial(t *testing.T, s *agenttest.Site, seed uint64) *trial {
	tr := &trial{
		Site: s, random: rand.New(rand.NewPCG(seed, 0)), ids: map[string]string{}, scene: second{isCalm: true},
		runs: map[string][]run{}, hosts: map[string]string{}, failovers: map[string]int{},
	}
	for _, n := range s.Agents {
		n.Config.GuestMemory = 3 << 30
		n.Restart()
	}
	time.Sleep(15 * time.Second)
	for _, name := range []string{"db", "web", "kiosk"} {
		tr.ids[name] = s.A.MustRun(agenttest.Spec(name, levels[name]))
	}
	time.Sleep(10 * time.Second)

	time.Sleep(time.Until(time.Now().Truncate(time.Second).Add(1500 * time.Millisecond)))
	tr.began = time.Now()
	tr.startLooking()
	t.Cleanup(func() { tr.stopLooking() })
	time.Sleep(5 * time.Second)
	return tr
}

func (tr *trial) startLooking() {
	tr.look()
	tr.stopLooking = task.Start(tr.T.Context(), func(ctx context.Context) { task.Every(ctx, time.Second, tr.look) })
}

func (tr *trial) look() {
	tr.mu.Lock()
	defer tr.mu.Unlock()

	for name, id := range tr.ids {
		now := tr.scene
		execution, isExecuting := tr.QEMU.Execution(id)
		now.isExecuting = isExecuting
		if isExecuting && tr.hosts[name] != "" && tr.hosts[name] != execution.Host && !now.isPlanned {
			tr.failovers[name]++
		}
		if isExecuting {
			tr.hosts[name] = execution.Host
		}

		runs := tr.runs[name]
		if len(runs) == 0 || runs[len(runs)-1].second != now {
			tr.runs[name] = append(runs, run{time.Now().Unix(), now})
		}
	}
}

func (tr *trial) setScene(scene second) {
	tr.mu.Lock()
	defer tr.mu.Unlock()
	tr.scene = scene
}

func (tr *trial) ownerOf(guest string) *agenttest.Agent {
	tr.mu.Lock()
	defer tr.mu.Unlock()
	return tr.Agent(tr.hosts[guest])
}

func (tr *trial) anyGuest() string {
	return []string{"db", "web", "kiosk"}[tr.random.IntN(len(levels))]
}

func (tr *trial) wait(least, most time.Duration) {
	time.Sleep(least + time.Duration(tr.random.Int64N(int64(most-least))))
}

// step does something to a calm site, and lets it heal.
func (tr *trial) step(do func()) {
	began := time.Now()
	do()

	time.Sleep(3 * time.Second)
	tr.Must(tr.Await(10*time.Minute, func() error {
		status, err := tr.A.Client.Status(tr.T.Context())
		isStopped := func(v api.VM) bool { return v.State != "running" }
		if err == nil && (!status.Protected || slices.ContainsFunc(status.VMs, isStopped)) {
			return fmt.Errorf("the site has not healed: %s", status.Summary)
		}
		return err
	}))
	time.Sleep(4 * time.Second)

	tr.setScene(second{isCalm: true})
	tr.steps = append(tr.steps, [2]time.Time{began, time.Now()})
	time.Sleep(2 * tolerance * time.Second)
}

func (tr *trial) cutPower() {
	host := tr.ownerOf(tr.anyGuest()).Node
	tr.setScene(second{lacksHost: len(tr.Agents) == 2})
	tr.Inject(agenttest.PowerCut, host)
	tr.wait(8*time.Second, 20*time.Second)

	tr.setScene(second{})
	tr.Start(host)
}

func (tr *trial) isolate() {
	tr.setScene(second{})
	tr.Inject(agenttest.Isolation, tr.ownerOf(tr.anyGuest()).Node)
	tr.wait(8*time.Second, 20*time.Second)
	tr.Heal()
}

func (tr *trial) killAgent() {
	host := tr.ownerOf("kiosk").Node
	tr.setScene(second{isBlind: true})
	tr.Inject(agenttest.AgentKill, host)
	tr.wait(8*time.Second, 15*time.Second)
	tr.Start(host)
	time.Sleep(time.Second)
	tr.setScene(second{})
}

// freeze leaves the protected guests without any lease.
func (tr *trial) freeze() {
	tr.setScene(second{})
	for _, n := range tr.Agents {
		tr.Inject(agenttest.Isolation, n.Node)
	}
	tr.wait(8*time.Second, 15*time.Second)
	tr.Heal()
}

func (tr *trial) crash() {
	name := tr.anyGuest()
	tr.setScene(second{})
	tr.ownerOf(name).QEMU.Crash(tr.ids[name])
}

func (tr *trial) interrupt(first, then string) func() {
	return func() {
		name := tr.anyGuest()
		tr.setScene(second{isPlanned: true})
		clitest.MustRun(tr.A, "vmctl vm "+first+" "+name)
		tr.wait(6*time.Second, 12*time.Second)
		clitest.MustRun(tr.A, "vmctl vm "+then+" "+name)
	}
}

func (tr *trial) command(line string) func() {
	return func() {
		tr.setScene(second{isPlanned: true})
		clitest.MustRun(tr.A, line)
	}
}

// faults returns each kind once, in a random order.
func (tr *trial) faults() []func() {
	all := []func(){
		tr.cutPower, tr.isolate, tr.killAgent, tr.freeze, tr.crash, tr.interrupt("stop", "start"), tr.interrupt("pause", "unpause"),
		tr.command("vmctl migrate db"), tr.command("vmctl ha drill db"), tr.command("vmctl vm reboot web"),
	}
	tr.random.Shuffle(len(all), func(i, j int) { all[i], all[j] = all[j], all[i] })
	return all
}

// replace follows the manual's steps for a failed host.
func (tr *trial) replace(host string) {
	other := tr.Agents[slices.IndexFunc(tr.Agents, func(n *agenttest.Agent) bool { return n.Node != host })]
	if tr.ownerOf("kiosk").Node == host { // it would be lost
		tr.step(tr.command("vmctl migrate kiosk --to " + other.Node))
	}

	tr.step(func() {
		tr.setScene(second{})
		tr.Inject(agenttest.PowerCut, host)
		time.Sleep(10 * time.Second)
		clitest.MustRun(other, "vmctl cluster remove "+host+" --confirm-off")
		tr.Must(tr.ReplaceHost(host).Join(other))
	})
}

// around returns the test's record of a guest near a time.
func (tr *trial) around(name string, at, margin int64) (near []second) {
	runs := tr.runs[name]
	for i, r := range runs {
		if r.from <= at+margin && (i+1 == len(runs) || runs[i+1].from > at-margin) {
			near = append(near, r.second)
		}
	}
	return near
}

// allows reports whether a second of the test's record agrees with one of the report.
func (s second) allows(reported availability.Times, level string) bool {
	switch reported {
	case availability.Times{UpSeconds: 1}:
		return s.isExecuting && level != specs.ProtectNone
	case availability.Times{UpSeconds: 1, UnprotectedSeconds: 1}:
		return s.isExecuting && (level == specs.ProtectNone || !s.isCalm)
	case availability.Times{PlannedSeconds: 1}:
		return s.isPlanned
	case availability.Times{UnplannedSeconds: 1}:
		return !s.isPlanned && !s.isCalm && !s.isOff
	case availability.Times{UnknownSeconds: 1}:
		return s.isBlind || s.isOff
	}
	return false
}

func (tr *trial) report(n *agenttest.Agent, query availability.Query) availability.Report {
	report, err := n.Client.Report(tr.T.Context(), query)
	tr.Must(err)
	if len(report.Guests) != len(levels) || len(report.Warnings) > 0 {
		tr.T.Fatalf("node %s reports %+v", n.Node, report)
	}
	return report
}

// check compares every second of every step, and the sums of the whole time.
func (tr *trial) check(n *agenttest.Agent) {
	tr.T.Helper()
	for _, step := range tr.steps {
		since := step[0].Add(-tolerance * time.Second)
		seconds := min(step[1].Unix()-since.Unix(), availability.MaxSlices)
		query := availability.Query{Since: since, Until: since.Add(time.Duration(seconds) * time.Second), Slices: int(seconds)}
		if since.After(tr.began) {
			tr.checkSeconds(n.Node, tr.report(n, query))
		}
	}

	whole := tr.report(n, availability.Query{Since: tr.began})
	for _, g := range whole.Guests {
		tr.checkSums(n.Node, g, whole.Until.Unix())
	}
}

func (tr *trial) checkSeconds(node string, report availability.Report) {
	tr.mu.Lock()
	defer tr.mu.Unlock()

	for _, g := range report.Guests {
		downFor := 0
		for i, reported := range g.Slices {
			at := report.Since.Unix() + int64(i)
			near := tr.around(g.VM, at, tolerance)
			agrees := slices.ContainsFunc(near, func(s second) bool { return s.allows(reported, levels[g.VM]) })

			// The test may miss an outage that is shorter than the resolution, but no longer one.
			downFor = (downFor + 1) * int(reported.PlannedSeconds+reported.UnplannedSeconds)
			longest := tolerance
			if slices.ContainsFunc(near, func(s second) bool { return s.isBlind }) {
				longest += leaseSeconds // a dead agent looks like a dead host
			}
			isInvented := downFor > longest && !slices.ContainsFunc(near, func(s second) bool { return !s.isExecuting })

			// A host counts as lost after the lease, which comes on top of the resolution.
			hadBothHosts := slices.ContainsFunc(tr.around(g.VM, at, tolerance+leaseSeconds), func(s second) bool { return !s.lacksHost })
			if !agrees || isInvented || (reported == availability.Times{UpSeconds: 1} && !hadBothHosts) {
				tr.T.Errorf("%s at %s: node %s reports %+v, but the test has seen %+v", g.VM, time.Unix(at, 0).Format(time.DateTime), node, reported, near)
				break
			}
		}
	}
}

func (tr *trial) checkSums(node string, g availability.GuestReport, until int64) {
	tr.mu.Lock()
	defer tr.mu.Unlock()

	var up, planned, unplanned, blind, off, troubled int64
	runs := tr.runs[g.VM]
	for i, r := range runs {
		end := until
		if i+1 < len(runs) {
			end = min(until, runs[i+1].from)
		}
		seconds := max(0, end-r.from)

		switch {
		case r.isOff:
			off += seconds
		case r.isBlind:
			blind += seconds
		case r.isExecuting:
			up += seconds
		case r.isPlanned:
			planned += seconds
		default:
			unplanned += seconds
		}
		if !r.isOff && (!r.isCalm || levels[g.VM] == specs.ProtectNone) {
			troubled += seconds
		}
	}

	margin := int64(tolerance * len(tr.steps))
	isNear := func(reported, seen int64) bool { return reported >= seen-margin && reported <= seen+margin+blind }
	isComplete := g.UpSeconds+g.PlannedSeconds+g.UnplannedSeconds+g.UnknownSeconds == until-tr.began.Unix()
	agrees := isNear(g.UpSeconds, up) && isNear(g.PlannedSeconds, planned) && isNear(g.UnplannedSeconds, unplanned) && isNear(g.UnknownSeconds, off)
	if !isComplete || !agrees || g.UnprotectedSeconds > troubled {
		tr.T.Errorf("%s: node %s reports %+v, but the test has seen up %d, planned %d, unplanned %d, blind %d, off %d",
			g.VM, node, g.Times, up, planned, unplanned, blind, off)
	}

	failovers := slices.DeleteFunc(g.Failovers, func(f availability.FailoverReport) bool { return f.Cause == availability.CauseDrill })
	wantLost := map[string]availability.Loss{"db": availability.LostCheckpoint, "web": availability.LostMemory}[g.VM]
	isWrong := func(f availability.FailoverReport) bool { return f.Lost != wantLost || f.LostSeconds > tolerance }
	if len(failovers) != tr.failovers[g.VM] || slices.ContainsFunc(failovers, isWrong) {
		tr.T.Errorf("%s: node %s reports the failovers %+v, but the test has seen %d", g.VM, node, failovers, tr.failovers[g.VM])
	}
}

// checkThroughReplacements checks the report of each host, and of each that replaces one.
func (tr *trial) checkThroughReplacements() {
	for _, n := range tr.Agents {
		tr.check(n)
	}
	for _, n := range tr.Agents {
		tr.replace(n.Node)
		tr.check(n)
	}
}

func TestReportAgreesWithTheFaults(t *testing.T) {
	agenttest.WithSite(t, 2, func(t *testing.T, s *agenttest.Site) {
		tr := newTrial(t, s, 1)
		for _, fault := range tr.faults() {
			tr.step(fault)
		}
		tr.checkThroughReplacements()

		table := clitest.MustRun(s.A, "vmctl report --since 30d")
		if !regexp.MustCompile(`(?m)^kiosk +>= \d\d\.\d{3} % `).MatchString(table) {
			t.Errorf("the table is:\n%s", table)
		}
	})
}
