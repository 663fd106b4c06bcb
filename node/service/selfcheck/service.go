package selfcheck

import (
	"cmp"
	"context"
	"sync/atomic"
	"time"

	"vmctl/node/api"
	"vmctl/node/events"
	"vmctl/node/records"
	"vmctl/node/service"
	"vmctl/node/task"
	"vmctl/store"
	"vmctl/vm/specs"
)

// Service runs this node's self-tests, and removes the guests of those that have ended.
type Service struct {
	service.Base
	agent   *api.Client
	reports records.Settings[api.SelftestReport]
	running atomic.Pointer[string] // the name of the current test's guest
}

// New returns a Service that reaches its own agent through agent.
func New(base service.Base, db *store.DB, agent *api.Client) *Service {
	return &Service{Base: base, agent: agent, reports: records.NewLocalSettings[api.SelftestReport](db, "selftest")}
}

const (
	lastReport = "last"
	// testerLabel names the node whose test a guest belongs to.
	testerLabel     = "selftest-of"
	cleanupInterval = 10 * time.Second
)

// Selftest tests this host, and the way from it to every other one.
func (s *Service) Selftest(ctx context.Context, onProgress func(api.SelftestReport)) (api.SelftestReport, error) {
	id := specs.NewSelftestUUID()
	t := &trial{
		agent: s.agent, id: id, onProgress: onProgress,
		report: api.SelftestReport{Node: s.Node, Time: api.Time{Time: time.Now()}, Guest: specs.SelftestGuestName(id), Checks: []api.SelftestCheck{}},
	}
	if !s.running.CompareAndSwap(nil, new(t.report.Guest)) {
		return t.report, api.Errorf(api.Conflict, "test node %s: another self-test is running there", s.Node).WithHint("See `vmctl job ls`.")
	}
	defer s.running.Store(nil)
	err := t.run(ctx)
	if t.removeGuest(context.WithoutCancel(ctx)); err != nil || ctx.Err() != nil {
		return t.report, cmp.Or(ctx.Err(), err)
	}
	t.report.Phase, t.report.Verdict = api.SelftestDone, verdictOf(t.report.Checks)
	s.Journal.Record(events.Info, "selftest-ended", "", "the self-test of this node has ended with the verdict "+t.report.Verdict)
	return t.report, s.reports.Set(lastReport, &t.report)
}

// LastSelftest returns the report of the last complete test. Its Guest is that of the running test, if any.
func (s *Service) LastSelftest(context.Context) (api.SelftestReport, error) {
	reports, err := s.reports.All()
	report := reports[lastReport]
	report.Node, report.Guest = s.Node, *cmp.Or(s.running.Load(), new(""))
	return report, err
}

// Run removes this node's test guests whose test has ended without doing so, until ctx is done.
func (s *Service) Run(ctx context.Context) {
	defer s.agent.Close()
	task.Every(ctx, cleanupInterval, func() {
		for _, g := range s.Guests.List() {
			if spec := g.Spec(); g.IsOwner() && spec.IsSelftestGuest() && !s.isInUse(ctx, spec) {
				if err := s.agent.Remove(ctx, g.ID, true); err != nil {
					g.Log.Info("cannot remove the guest of an interrupted self-test yet", "reason", err)
				}
			}
		}
	})
}

func (s *Service) isInUse(ctx context.Context, spec specs.Spec) bool {
	ctx, cancel := context.WithTimeout(ctx, cleanupInterval)
	defer cancel()
	tester, err := s.agent.OnNode(ctx, spec.Labels[testerLabel])
	if err != nil {
		return false
	}
	report, _ := tester.LastSelftest(ctx) // a test whose node does not answer is over
	return report.Guest == spec.Name
}
