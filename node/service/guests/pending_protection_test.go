package guests_test

import (
	"context"
	"testing"
	"time"

	"vmctl/node/api"
	"vmctl/node/guest"
	"vmctl/node/operation"
	"vmctl/node/records"
	"vmctl/node/service/agenttest"
	"vmctl/node/service/guests"
	"vmctl/node/service/servicetest"
	"vmctl/node/task"
	"vmctl/vm/specs"
)

// An instant restore ends while the partner has no room for the guest. Stopping the guest removes that obstacle.
func TestPendingProtection(t *testing.T) {
	for name, test := range map[string]struct {
		meanwhile func(*agenttest.Agent)
		want      string
	}{
		"another setting is changed": {func(n *agenttest.Agent) { n.Must(n.Set("web", "recovery: {priority: 5}", false)) }, specs.ProtectRestart},
		"it is given up":             {func(n *agenttest.Agent) { n.Must(n.Set("web", "protection: {level: none}", false)) }, specs.ProtectNone},
		"it is given up beside a pending change": {func(n *agenttest.Agent) {
			p := guests.PendingChanges{Editor: n.Editor, Creator: n.Creator, Power: n.Power}
			n.Must(n.Guests.Get(n.Show("web").UUID).UpdateRecord(func(r *records.Guest) {
				r.Pending = &specs.Pending{Keys: []string{"cpus"}, Values: specs.Spec{CPUs: 2}}
			}))
			n.Must(errorOf(p.ChangeOrDefer(n.T.Context(), "web", []byte("{cpus: 1, protection: {level: none}}"), false)))
		}, specs.ProtectNone},
		"a change of it is refused": {func(n *agenttest.Agent) {
			n.WantRefusal(n.Set("web", "protection: {resync_rate: 8M}", false), api.Unsafe, "--force")
		}, specs.ProtectRestart},
		"it is forced": {func(n *agenttest.Agent) { n.Must(n.Set("web", "protection: {level: restart}", true)) }, specs.ProtectRestart},
		"it is previewed": {func(n *agenttest.Agent) {
			for patch, want := range map[string]string{"{}": specs.ProtectRestart, "protection: {level: none}": specs.ProtectNone} {
				if preview, err := n.Creator.Preview(n.T.Context(), "web", []byte(patch)); err != nil || preview.Spec.Protection.Level != want {
					n.T.Errorf("%s leads to %q (%v), want %s", patch, preview.Spec.Protection.Level, err, want)
				}
			}
		}, specs.ProtectRestart},
		"a snapshot goes first": {func(n *agenttest.Agent) {
			_, end := servicetest.BeginOperation(n.T, n.Guests.Get(n.Show("web").UUID), operation.Snapshot)
			defer end()
			n.Must(n.Do("web", api.Stop))
			if time.Sleep(time.Minute); n.Show("web").Protection.Pending == "" {
				n.T.Error("the level has changed during the snapshot")
			}
		}, specs.ProtectRestart},
		"its job is cancelled": {func(n *agenttest.Agent) {
			n.Must(errorOf(n.Status.AbandonJob(n.Guests.Get(n.Show("web").UUID).Activity().Holders[0].ID)))
		}, specs.ProtectNone},
	} {
		t.Run(name, func(t *testing.T) {
			agenttest.WithPair(t, func(t *testing.T, n *agenttest.Agent) {
				g := n.Guests.Get(n.MustRun(agenttest.LargeSpec("web", specs.ProtectNone)))
				n.AddPeerGuest(agenttest.LargeSpec("db", specs.ProtectNone))
				n.Must(g.UpdateRecord(func(r *records.Guest) {
					r.InstantRestore = &records.InstantRestore{Complete: true, Protection: specs.Protection{Level: specs.ProtectRestart, ReplicaOn: "elsewhere"}}
				}))
				n.Must(n.Editor.EndInstantRestore(t.Context(), g))
				recoverers := guest.NewRecoverers()
				guests.AddRecoverers(recoverers, n.Editor, n.Remover)
				defer task.Start(t.Context(), func(ctx context.Context) { n.Guests.RecoverOperations(ctx, recoverers) })()

				time.Sleep(2 * time.Minute)
				if p, warnings := n.Show("web").Protection, n.Logged("guest-unprotected"); p.Pending != specs.ProtectRestart || len(warnings) != 1 {
					t.Fatalf("the protection is %+v, and the warnings are %q", p, warnings)
				}
				n.Must(g.RefuseIf(t.Context(), "use", guest.InUse(operation.All)))
				if test.meanwhile(n); g.ShouldRun() {
					n.Must(n.Do("web", api.Stop))
				}
				time.Sleep(time.Minute)
				if p := n.Show("web").Protection; p.Level != test.want || p.Pending != "" || len(g.Activity().Holders) > 0 {
					t.Errorf("the protection is %+v, want %s; the operations are %+v", p, test.want, g.Activity().Holders)
				}
			})
		})
	}
}
