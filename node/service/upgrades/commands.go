package upgrades

import (
	"cmp"
	"context"
	"fmt"
	"io"
	"os"
	"slices"
	"time"

	"vmctl/ha"
	"vmctl/node/api"
	"vmctl/node/events"
	"vmctl/node/operation"
	"vmctl/node/peerapi"
	"vmctl/node/service"
	"vmctl/node/upgrade"
	"vmctl/snapshot/schedule"
	"vmctl/vm/wait"
)

// Defaults of a plan.
const (
	DefaultWindowLength = 4 * time.Hour
	DefaultSoak         = 10 * time.Minute
	DefaultTimeout      = time.Hour
)

const (
	maxTime       = 7 * 24 * time.Hour
	maxTextLength = 200
)

// CheckOptions returns the options with their defaults, or a usage error.
func CheckOptions(o api.UpgradeOptions, now time.Time) (_ api.UpgradeOptions, err error) {
	o.WindowSeconds = cmp.Or(o.WindowSeconds, DefaultWindowLength.Seconds())
	o.SoakSeconds, o.TimeoutSeconds = cmp.Or(o.SoakSeconds, DefaultSoak.Seconds()), cmp.Or(o.TimeoutSeconds, DefaultTimeout.Seconds())
	switch {
	case min(o.SoakSeconds, o.TimeoutSeconds) < 1 || o.WindowSeconds < 60 || max(o.SoakSeconds, o.TimeoutSeconds, o.WindowSeconds) > maxTime.Seconds():
		return o, api.Errorf(api.Usage, "the soak and the timeout take at least a second, the window a minute, and each at most a week")
	case max(len(o.Name), len(o.Window)) > maxTextLength:
		return o, api.Errorf(api.Usage, "the name and the window have at most %d bytes", maxTextLength)
	case o.To != "" || !o.System:
		if o.To, err = upgrade.NormalizeVersion(o.To); err != nil {
			return o, api.Errorf(api.Usage, "%v", err)
		}
	}
	if o.Window != "" {
		calendar, err := schedule.ParseCalendar(o.Window)
		if err != nil {
			return o, api.Errorf(api.Usage, "the window: %v", err)
		}
		if calendar.Next(now.Add(-service.Seconds(o.WindowSeconds))).IsZero() {
			return o, api.Errorf(api.Usage, "the window %q is in the past", o.Window)
		}
	}
	return o, nil
}

func errActive() error {
	return api.Errorf(api.Conflict, "the site's previous plan has not ended").
		WithHint("See `vmctl upgrade status`. `vmctl upgrade resume` continues it, and `vmctl upgrade pause --drop` gives it up.")
}

// lockForNewPlan does not wait for long, because two nodes may be sending their packages to each other.
func (s *Service) lockForNewPlan(ctx context.Context) (unlock func(), _ error) {
	s.Peers.SyncAll(ctx)
	ctx, cancel := context.WithTimeout(ctx, 2*idleInterval)
	defer cancel()
	for !s.isActive() {
		if !s.hasOperation() && s.commandMu.TryLock() { // the previous plan's operation deletes the package when it ends
			return s.commandMu.Unlock, nil
		}
		if !wait.Sleep(ctx, tick/10) {
			return nil, api.Errorf(api.Conflict, "node %s is busy with another plan", s.Node).WithHint("Try again.")
		}
	}
	return nil, errActive()
}

// Receive stores a package for the next plan.
func (s *Service) Receive(ctx context.Context, content io.Reader) (api.UpgradePackage, error) {
	unlock, err := s.lockForNewPlan(ctx)
	if err != nil {
		return api.UpgradePackage{}, service.Prefixed("upload the package", err)
	}
	defer unlock()
	sum, err := s.installer.Receive(ctx, content)
	if err != nil {
		return api.UpgradePackage{}, api.Errorf(api.Failed, "upload the package to node %s: %v", s.Node, err)
	}
	return api.UpgradePackage{SHA256: sum}, nil
}

// Start stores a plan. That write is the commit point.
func (s *Service) Start(ctx context.Context, options api.UpgradeOptions) (api.Upgrade, error) {
	if err := s.start(ctx, options); err != nil {
		return api.Upgrade{}, service.Prefixed("start the upgrade", err)
	}
	return s.Status(ctx)
}

func (s *Service) start(ctx context.Context, options api.UpgradeOptions) error {
	o, err := CheckOptions(options, time.Now())
	if err != nil {
		return err
	}
	unlock, err := s.lockForNewPlan(ctx)
	if err != nil {
		return err
	}
	defer unlock()
	status, err := s.agent.Status(ctx)
	if err != nil {
		return err
	}
	_, hosts, err := s.survey(ctx, true)
	err = cmp.Or(s.checkStrandsNobody(o.To, status.Cluster), err, requireAll(hosts), checkCanBeProtected(status))
	if err == nil && o.System {
		err = checkMayReboot(o, hosts, status)
	}
	if err != nil {
		return err
	}
	plan := upgrade.Plan{
		ID: operation.NewJobID(), Name: o.Name, User: operation.JobOf(ctx).User, Started: time.Now(), Package: o.Package, System: o.System, Window: o.Window,
		WindowLength: service.Seconds(o.WindowSeconds), Soak: service.Seconds(o.SoakSeconds), Timeout: service.Seconds(o.TimeoutSeconds),
	}
	var running []string
	for _, h := range hosts {
		plan.Hosts, running = append(plan.Hosts, h.Node), append(running, h.Version)
	}
	if plan.Stages, err = upgrade.Stages(running, o.To); err != nil {
		return api.Errorf(api.Conflict, "%v", err)
	}
	if plan.Package != "" {
		if err := s.distribute(ctx, plan); err != nil {
			return err
		}
	}
	if s.isActive() || slices.ContainsFunc(hosts, func(h api.HostUpgrade) bool { return h.HasTurn }) {
		return errActive()
	}
	return s.publish(ctx, plan, "started")
}

// checkCanBeProtected refuses a plan that would wait for PROTECTED in vain.
func checkCanBeProtected(status api.Status) error {
	c := status.Cluster
	if len(status.Risks) == 0 || c != nil && (c.Mode == string(ha.ModeWitness) || c.Mode == string(ha.ModeFence)) {
		return nil
	}
	return api.Errorf(api.Conflict, "the site cannot be PROTECTED without a witness, fencing or a third host: %s", status.Summary).
		WithHint("Add one of them, or upgrade this site by hand; see docs/guides/upgrade.md.")
}

func checkMayReboot(o api.UpgradeOptions, hosts []api.HostUpgrade, status api.Status) error {
	if reason := silencedGuest(status); reason != "" {
		return api.Errorf(api.Conflict, "%s", reason)
	}
	for _, h := range hosts {
		if h.Encrypted != "" && !o.ConfirmUnlocks {
			return api.Errorf(api.Unsafe, "node %s may wait for a passphrase after its reboot: %s", h.Node, h.Encrypted).
				WithHint("Use --confirm-unlocks if every host unlocks itself, as with Clevis, or if somebody will be there.")
		}
	}
	return nil
}

func requireAll(hosts []api.HostUpgrade) error {
	for _, h := range hosts {
		if h.Unfit != "" {
			return api.Errorf(api.Conflict, "node %s: %s", h.Node, h.Unfit).WithHint("Upgrade this site by hand; see docs/guides/upgrade.md.")
		} else if h.Silent {
			return api.Errorf(api.Conflict, "node %s does not answer", h.Node).WithHint("An upgrade needs every host. Bring it back, or remove it.")
		}
	}
	return nil
}

// distribute copies the uploaded package to the other hosts.
func (s *Service) distribute(ctx context.Context, plan upgrade.Plan) error {
	path, version, err := s.installer.Uploaded(ctx, plan.Package)
	switch to := plan.Stages[plan.LastStage()]; {
	case err != nil:
		return api.Errorf(api.Conflict, "%v", err).WithHint("Run the command again.")
	case version != to:
		return api.Errorf(api.Usage, "the package has version %s, not %s", version, to)
	case len(plan.Stages) > 1:
		return api.Errorf(api.Conflict, "%s would skip a release", to).WithHint("Upgrade to %s first, or use the hosts' package sources.", plan.Stages[0])
	}
	file, err := os.Open(path)
	if err != nil {
		return err
	}
	defer file.Close()
	info, err := file.Stat()
	for _, node := range s.Peers.Names() {
		if err == nil {
			_, err = peerapi.Client(s.Peers, node).UploadPackage(ctx, io.NewSectionReader(file, 0, info.Size()))
		}
	}
	return err
}

// publish stores a user's change of the plan, and passes it on.
func (s *Service) publish(ctx context.Context, plan upgrade.Plan, change string) error {
	plan.Revision = operation.NewJobID()
	if err := s.plans.Set(s.planKey(), &plan); err != nil {
		return fmt.Errorf("store the plan: %w", err)
	}
	s.Peers.SyncAll(ctx)
	if f, err := s.stored(); err == nil && f.Plan.Revision != plan.Revision {
		return api.Errorf(api.Conflict, "a command on another node has changed the plan at the same time").WithHint("See `vmctl upgrade status`.")
	}
	s.Journal.Record(events.Info, "upgrade-plan", "", fmt.Sprintf("the upgrade to %s was %s", plan.Stages[plan.LastStage()], change))
	return nil
}

// Pause lets no further host begin, or drops the plan.
func (s *Service) Pause(ctx context.Context, options api.UpgradePause) (api.Upgrade, error) {
	return s.change(ctx, "pause the upgrade", func(plan upgrade.Plan, _ []api.HostUpgrade) error {
		plan.PausedByRollout = options.ByRollout && (plan.PausedByRollout || !plan.Paused)
		if plan.Paused, plan.Dropped = true, options.Drop; plan.Dropped {
			return s.publish(ctx, plan, "dropped")
		}
		return s.publish(ctx, plan, "paused")
	})
}

// Resume continues a paused or halted plan.
func (s *Service) Resume(ctx context.Context) (api.Upgrade, error) {
	return s.change(ctx, "resume the upgrade", func(plan upgrade.Plan, hosts []api.HostUpgrade) error {
		if err := requireAll(hosts); err != nil {
			return err
		}
		for _, h := range hosts {
			plan.Attempt = max(plan.Attempt, h.Attempt+1)
		}
		plan.Paused, plan.PausedByRollout = false, false
		return s.publish(ctx, plan, "resumed")
	})
}

func (s *Service) change(ctx context.Context, attempt string, apply func(upgrade.Plan, []api.HostUpgrade) error) (api.Upgrade, error) {
	s.commandMu.Lock()
	defer s.commandMu.Unlock()
	s.Peers.SyncAll(ctx)
	f, hosts, err := s.survey(ctx, false)
	if state, _ := f.State(); err == nil && !state.IsActive() {
		err = api.Errorf(api.Conflict, "the site has no active plan").WithHint("`vmctl upgrade start` makes one.")
	} else if err == nil {
		err = apply(f.Plan, hosts)
	}
	if err != nil {
		return api.Upgrade{}, service.Prefixed(attempt, err)
	}
	return s.Status(ctx)
}
