package api

import "context"

// DrillPlan describes a drill together with the guest's way back.
type DrillPlan struct {
	DrillOptions
	Stay    bool   // leave the guest on its new host
	IfGuest string // the condition of the failover; see IfGuestHeader

	OnFailover  func(Drill) error
	OnMigration func(Migration) error
}

// RunDrill rehearses a failover, and migrates the guest back. A guest that has booted unexpectedly stays where it is.
func (c *Client) RunDrill(ctx context.Context, guestName string, plan DrillPlan) (Drill, error) {
	conditional := *c
	conditional.ifGuest = plan.IfGuest
	drill, err := conditional.Drill(ctx, guestName, plan.DrillOptions)
	if err != nil {
		return drill, err
	}

	err = plan.OnFailover(drill)
	if drill.Booted && !plan.Abrupt {
		return drill, Errorf(Failed, "drill %s: it could not be resumed", drill.VM).WithHint("See `vmctl events --vm %s`.", drill.VM)
	}
	if err != nil || plan.Stay {
		return drill, err
	}

	_, err = c.Migrate(ctx, drill.VM, MigrationOptions{To: drill.From, KeepHome: true}, plan.OnMigration)
	return drill, err
}
