package apply

import (
	"cmp"
	"context"
	"fmt"
	"slices"
	"time"

	"vmctl/node/api"
)

// Action says what a plan does with an object.
type Action string

// NeedsRestart and Skip leave a difference as it is.
const (
	Create       Action = "create"
	Update       Action = "update"
	Remove       Action = "remove"
	Start        Action = "start"
	Stop         Action = "stop"
	Restart      Action = "restart"
	NeedsRestart Action = "needs-restart"
	Defer        Action = "pending"
	Skip         Action = "skip"
)

// Change is one step of a plan.
type Change struct {
	Action      Action       `json:"action"`
	Kind        string       `json:"kind"`
	Name        string       `json:"name"`
	Node        string       `json:"node,omitempty"`
	Differences []Difference `json:"differences,omitempty"`
	Reason      string       `json:"reason,omitempty"`
	Done        bool         `json:"done"`

	run step // nil for NeedsRestart and Skip
}

type step func(context.Context) (warnings []string, err error)

// Plan lists the steps from the site's state to the desired one.
type Plan struct {
	Changes  []Change `json:"changes"`
	Warnings []string `json:"warnings,omitempty"`
}

// Options configures a plan.
type Options struct {
	Restart     bool // stop and start a guest whose change needs that
	Pending     bool // store such a change for the next start instead
	StopTimeout time.Duration
	// AddBucketSettings looks up the credentials of an S3 target.
	AddBucketSettings func(Target, *api.BackupTargetOptions) error
}

// planner holds what the site will have after the steps so far, so that later documents can refer to earlier ones.
type planner struct {
	Plan
	Options
	agent    *api.Client
	status   api.Status
	nodes    []string
	problems problems

	pools   map[string]bool
	devices map[string]api.HostDevice
	targets map[string]api.BackupTarget
	guests  map[string]api.VM
	planned []plannedGuest
}

// NewPlan compares the desired state with the site.
func NewPlan(ctx context.Context, agent *api.Client, desired *Desired, options Options) (*Plan, error) {
	p := &planner{
		Plan: Plan{Changes: []Change{}}, Options: options, agent: agent,
		pools: map[string]bool{}, devices: map[string]api.HostDevice{}, targets: map[string]api.BackupTarget{}, guests: map[string]api.VM{},
	}
	var err error
	if p.status, err = agent.Status(ctx); err != nil {
		return nil, err
	}
	p.nodes = nodesOf(p.status)
	for _, part := range []func(context.Context, *Desired) error{
		p.planPools, p.planDevices, p.planTargets, p.planGuests, p.planSchedules, p.planDR,
		p.planServices, p.planMonitoring, p.planAccounts, p.planSSO, p.planWitness, p.planCluster, p.planConsoles,
	} {
		if err := cmp.Or(part(ctx, desired), ctx.Err()); err != nil {
			return nil, err
		}
	}
	// A removed guest frees its devices and its capacity first. What it has used is removed last.
	rank := func(c Change) int {
		switch {
		case c.Action == Start:
			return 1
		case c.Action != Remove:
			return 0
		case c.Kind == kindSchedule || c.Kind == kindDR:
			return -2
		case c.Kind == kindGuest:
			return -1
		}
		return 2
	}
	slices.SortStableFunc(p.Changes, func(a, b Change) int { return rank(a) - rank(b) })
	return &p.Plan, p.problems.err()
}

// nodesOf returns the sorted names of a site's nodes.
func nodesOf(status api.Status) []string {
	nodes := []string{status.Node.Name}
	for i := 0; status.Cluster != nil && i < len(status.Cluster.Members); i++ {
		nodes = append(nodes, status.Cluster.Members[i].Name)
	}
	return slices.Compact(slices.Sorted(slices.Values(nodes)))
}

func (p *planner) add(h Header, c Change) {
	c.Kind, c.Name = h.Kind, h.id
	p.Changes = append(p.Changes, c)
}

func (p *planner) refuse(h Header, format string, args ...any) {
	p.problems.add(h, "%s %s: %s", h.Kind, h.id, fmt.Sprintf(format, args...))
}

func (p *planner) warn(h Header, format string, args ...any) {
	p.Warnings = append(p.Warnings, h.Kind+" "+h.id+": "+fmt.Sprintf(format, args...))
}

// accepted reports whether the agent's check has passed. An unreachable node or a busy guest is no mistake in a
// file, so the object is skipped.
func (p *planner) accepted(h Header, err error) bool {
	if err == nil {
		return true
	}
	if e := api.AsError(err); e.Code == api.Unreachable || e.Code == api.Conflict && h.Kind == kindGuest {
		p.add(h, Change{Action: Skip, Reason: e.Message})
	} else {
		p.refuse(h, "%s", e.Message)
	}
	return false
}

// Run carries the plan out, and calls report after each step. It stops at the first failure, because later steps
// may depend on that one.
func (p *Plan) Run(ctx context.Context, report func(Change)) error {
	skipped := 0
	for i := range p.Changes {
		c := &p.Changes[i]
		if c.Action == Skip {
			skipped++
		}
		if c.run != nil {
			warnings, err := c.run(ctx)
			warnings = slices.DeleteFunc(warnings, func(text string) bool { return slices.Contains(p.Warnings, text) })
			if p.Warnings = append(p.Warnings, warnings...); err != nil {
				e := api.AsError(err)
				return cmp.Or(ctx.Err(), error(api.Errorf(e.Code, "apply: %s %s %s: %s", c.Action, c.Kind, c.Name, e.Message).
					WithHint("The earlier steps are done, and another run continues here. %s", e.Hint)))
			}
			c.Done = true
		}
		report(*c)
	}
	if skipped > 0 {
		return api.Errorf(api.Conflict, "apply: %d of the objects could not be compared or changed now", skipped).
			WithHint("All others are done. Run the command again later.")
	}
	return nil
}
