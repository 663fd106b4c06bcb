package guests

import (
	"context"
	"fmt"

	"vmctl/node/events"
	"vmctl/node/operation"
	"vmctl/vm/specs"
)

// takeOverRebootingGuests takes over the guests whose host has failed while a reboot made their pending changes. They are
// marked as stopped for that, so they do not fail over. recoverReboot then starts them.
func (p *Power) takeOverRebootingGuests(ctx context.Context) {
	for _, g := range p.Guests.ListInvolved() {
		reboot, _ := g.State().Record().Operations.Find(operation.OfKind(operation.Reboot))
		if !reboot.Committed || g.Spec().Recovery.Action == specs.RecoverLeaveStopped {
			continue
		}

		// The owner may have died before its record had told of the stop. TakeOverIfStopped asks the lease core, which knows.
		mayBeStale := g.ShouldRun() && !g.IsOwner()
		if p.Self.IsDown() || (!mayBeStale && g.Takeover.TakeoverNode(ctx) != p.Node) {
			continue
		}

		err := g.Takeover.TakeOverIfStopped(ctx, "it was being rebooted")
		if err != nil && ctx.Err() == nil {
			text := fmt.Sprintf("cannot complete the reboot of %s in place of node %s: %v", g.Name(), g.OwnerName(), err)
			p.Journal.RecordThrottled(events.Warning, "start-failed", g.Name(), text)
		}
	}
}
