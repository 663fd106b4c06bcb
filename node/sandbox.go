package node

import (
	"context"
	"sync"

	"vmctl/node/events"
	"vmctl/vm"
	"vmctl/vm/sandbox"
)

// sandboxTools applies the settings of the guests' sandbox to the tools that parse images, until the agent stops.
func (n *Node) sandboxTools(p vm.Platform) {
	var reported sync.Map // the causes last, and tools run often enough to flood the events
	warn := func(text string) {
		if _, isKnown := reported.LoadOrStore(text, true); !isKnown {
			n.base.Journal.Record(events.Warning, "not-jailed", "", text)
		}
	}
	reset := sandbox.SetPolicy(sandbox.Policy{Disabled: !p.Jail, Visible: p.JailPaths, Warn: warn})
	n.run(func(ctx context.Context) {
		<-ctx.Done()
		reset()
	})
}
