package migration

import (
	"cmp"
	"fmt"
	"strings"

	"vmctl/node/api"
	"vmctl/node/guest"
	"vmctl/vm/specs"
)

// A move to another site passes the gate in two halves, one at each site. admitMove makes the same checks in one place.

// CheckMayLeave is the gate's check of the guest itself, which also holds for a move to another site.
func CheckMayLeave(g *guest.Guest, attempt string) error {
	now := g.State()
	restore := now.PendingRestore()
	if restore != nil && !now.IsRunning() { // a move begins a new epoch, which would invalidate the restore
		return api.Errorf(api.Conflict, "%s: the restore of snapshot %s is not complete", attempt, restore.Name).
			WithHint("Complete it with `vmctl vm start %s`.", g.Name())
	}
	return nil
}

// Arrival is a guest that another site is about to hand over to this node.
type Arrival struct {
	Spec      specs.Spec // as at this site
	Shortfall specs.Shortfall
	IsForced  bool
}

// AdmitArrival is the gate's check of the destination, for a move from another site. Only this site knows its hosts.
func (m *Migrator) AdmitArrival(a Arrival) error {
	here := offer{
		node: m.Node, refusal: m.capacity.CheckNodeAcceptsGuests("take over", a.Spec.Name),
		missing: m.hardware.MissingDevices(a.Spec), shortfall: a.Shortfall,
	}
	here.shortfall.PreventsStart = false // the guest boots anew, if need be without KVM, so the operator may accept any shortfall

	var found findings
	here.check(a.Spec.Name, a.IsForced || a.Spec.Template, &found)
	if len(found.problems) == 0 {
		return nil
	}

	refusal := api.Errorf(api.Conflict, "%s", strings.Join(found.problems, "; "))
	switch {
	case here.refusal != nil:
		refusal.Hint = api.AsError(here.refusal).Hint
	case here.missing != "":
		refusal.Hint = "Plug the device in, or remove it from the former guest with `vmctl vm set`."
	default:
		refusal.Hint = fmt.Sprintf("To accept that, run `vmctl dr move %s --from SITE --force` at that site.", a.Spec.Name)
	}
	return refusal
}

// offer is what the destination of a move has for a guest.
type offer struct {
	node      string
	refusal   error  // why it takes no guests
	missing   string // what the guest needs to start
	shortfall specs.Shortfall
}

func (o offer) check(name string, mayLoseTraffic bool, found *findings) {
	found.add(o.refusal, false)

	switch {
	case o.missing != "" || o.shortfall.PreventsStart || (o.shortfall.Text != "" && !mayLoseTraffic):
		found.add(fmt.Errorf("node %s is missing prerequisites: %s", o.node, cmp.Or(o.missing, o.shortfall.Text)), false)
	case o.shortfall.Text != "":
		found.add(fmt.Errorf("%s would not work fully on node %s: %s", name, o.node, o.shortfall.Text), true)
	}
}
