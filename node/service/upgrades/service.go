package upgrades

import (
	"cmp"
	"context"
	"io"
	"slices"
	"strings"
	"sync/atomic"
	"time"

	"vmctl/node/api"
	"vmctl/node/cluster"
	"vmctl/node/peerapi"
	"vmctl/node/records"
	"vmctl/node/service"
	"vmctl/node/task"
	"vmctl/node/unlock"
	"vmctl/node/upgrade"
	"vmctl/node/upgrade/installer"
	"vmctl/store"
)

// PackageManager installs packages on this host, and reboots it. installer.Host implements it, and describes each method.
type PackageManager interface {
	Check(ctx context.Context) error
	Receive(ctx context.Context, content io.Reader) (sum string, _ error)
	Uploaded(ctx context.Context, sum string) (path, version string, _ error)
	Start(ctx context.Context, task installer.Task) error
	Poll(ctx context.Context, taskID string) (upgrade.Run, error)
	Reboot(ctx context.Context) error
	Tidy(ctx context.Context) error
}

// Service implements api.Upgrader.
type Service struct {
	service.Base
	agent           *api.Client
	installer       PackageManager
	version, bootID string
	usedPaths       func(own ...string) []string
	plans           records.Settings[upgrade.Plan]     // by cluster, so that a joining host brings none
	progress        records.Settings[upgrade.Progress] // by node

	commandMu task.Mutex                       // held while the plan or the package file changes
	unstored  atomic.Pointer[upgrade.Progress] // a halt for which the disk has no room
	waiting   atomic.Value                     // of string
}

// New returns a Service. agent is a client of this node's own API, and usedPaths adds the guests' storage to a list of directories.
func New(base service.Base, db *store.DB, agent *api.Client, packages PackageManager, usedPaths func(...string) []string,
	version, bootID string,
) *Service {
	return &Service{
		Base: base, agent: agent, installer: packages, version: version, bootID: bootID,
		usedPaths: usedPaths,
		plans:     records.NewSharedSettings[upgrade.Plan](db, "upgrade-plan", base.Peers.TriggerSync),
		progress:  records.NewSharedSettings[upgrade.Progress](db, "upgrade-progress", base.Peers.TriggerSync),
	}
}

// isActive reports whether a plan is running, paused or halted, or a host has yet to end its turn of a dropped one. It
// reads only this node's records, and reports true if it cannot.
func (s *Service) isActive() bool {
	f, err := s.stored()
	return err != nil || hasWork(f) || slices.ContainsFunc(f.Others, upgrade.Host.IsBusy)
}

func hasWork(f upgrade.Facts) bool {
	state, _ := f.State()
	return state.IsActive() || f.Own.IsBusy()
}

func (s *Service) planKey() string {
	id, _, _ := s.Peers.Cluster()
	return cmp.Or(id, "alone-"+s.Node)
}

// stored returns the facts that this node has without asking.
func (s *Service) stored() (upgrade.Facts, error) {
	progress, progressErr := s.progress.All()
	plans, err := s.plans.All()
	f := upgrade.Facts{
		Plan: plans[s.planKey()], Node: s.Node, Own: progress[s.Node], Version: s.version, BootID: s.bootID, AgentStart: s.Self.Record().Boot,
	}
	if halted := s.unstored.Load(); halted != nil {
		f.Own = *halted
	}
	for _, node := range s.Peers.Names() {
		f.Others = append(f.Others, upgrade.Host{Name: node, Position: progress[node].Position})
	}
	return f, cmp.Or(err, progressErr)
}

// survey is like stored, but asks the other hosts. It also returns the reports of all hosts, in the order of their turns.
func (s *Service) survey(ctx context.Context, check bool) (upgrade.Facts, []api.HostUpgrade, error) {
	f, err := s.stored()
	if err != nil {
		return f, nil, err
	}
	var names []string
	for _, h := range f.Others {
		names = append(names, h.Name)
	}
	reports := cluster.AskAll(names, func(node string) (api.HostUpgrade, error) {
		report, err := peerapi.Call(ctx, s.Peers, node, func(peer *api.Client, ctx context.Context) (api.HostUpgrade, error) {
			return peer.HostUpgrade(ctx, check)
		})
		if err != nil {
			report = reportOf(node, s.Peers.Info(node).Version, f.Others[slices.Index(names, node)].Position)
			report.Silent = true
			cause := api.AsError(cmp.Or(s.Peers.CheckNotTooOld(node), err))
			if cause.Code == api.Conflict {
				report.Unfit = cause.Message
			}
		}
		return report, nil
	})
	for i, r := range reports {
		f.Others[i] = upgrade.Host{Name: names[i], Revision: r.Revision, IsSilent: r.Silent, Position: upgrade.Position{
			Plan: r.Plan, Stage: r.Stage, Step: upgrade.Step(r.Step), HasTurn: r.HasTurn, Halt: r.Halt, Attempt: r.Attempt,
		}}
	}
	reports = append(reports, s.ownReport(ctx, f, check))
	slices.SortFunc(reports, func(a, b api.HostUpgrade) int { return cmp.Compare(a.Node, b.Node) })
	return f, reports, nil
}

func reportOf(node, version string, p upgrade.Position) api.HostUpgrade {
	report := api.HostUpgrade{Node: node, Version: version, Plan: p.Plan, Stage: p.Stage, Step: string(p.Step), HasTurn: p.HasTurn, Halt: p.Halt, Attempt: p.Attempt}
	if p.KeptBack != "" {
		report.KeptBack = strings.Split(p.KeptBack, ", ")
	}
	return report
}

func (s *Service) ownReport(ctx context.Context, f upgrade.Facts, check bool) api.HostUpgrade {
	report := reportOf(s.Node, s.version, f.Own.Position)
	report.Revision = f.Plan.Revision
	report.Waiting, _ = s.waiting.Load().(string)
	if check {
		if err := s.installer.Check(ctx); err != nil {
			report.Unfit = err.Error()
		}
		report.Encrypted = unlock.WhyMayNeedPassphrase(ctx, s.usedPaths(s.StateDir))
	}
	return report
}

// HostStatus returns this host's part of the plan.
func (s *Service) HostStatus(ctx context.Context, check bool) (api.HostUpgrade, error) {
	f, err := s.stored()
	return s.ownReport(ctx, f, check), err
}

// Status returns the latest plan.
func (s *Service) Status(ctx context.Context) (api.Upgrade, error) {
	f, reports, err := s.survey(ctx, false)
	state, reason := f.State()
	p := f.Plan
	out := api.Upgrade{State: string(state), Reason: reason, PausedByRollout: p.PausedByRollout, ID: p.ID, Stages: p.Stages, Hosts: reports}
	if state != upgrade.None {
		out.Started, out.Options = &api.Time{Time: p.Started}, api.UpgradeOptions{
			To: p.Stages[p.LastStage()], Package: p.Package, System: p.System, Name: p.Name, Window: p.Window,
			WindowSeconds: p.WindowLength.Seconds(), SoakSeconds: p.Soak.Seconds(), TimeoutSeconds: p.Timeout.Seconds(),
		}
	}
	if state != upgrade.Finished && !p.Dropped {
		out.NextWindows = service.NextRuns(p.Window, time.Now().Add(-p.WindowLength))
	}
	return out, err
}
