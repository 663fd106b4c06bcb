//go:build long

package node_test

import (
	"fmt"
	"slices"
	"testing"

	"vmctl/node/api"
)

// TestWouldNotFit checks that a guest is refused if one node alone could not run it along with all
// others. If the guest is forced in, both nodes raise an alarm until the guests fit again. They
// also raise the alarm when an agent restarts with less guest memory.
func TestWouldNotFit(t *testing.T) {
	t.Parallel()
	a := startAgent(t, "a")
	small := newConfig(t, "b")
	small.GuestMemory = "600M"
	b := runAgent(t, small)
	join(t, a, b)
	ctx := t.Context()
	for _, name := range []string{"one", "two"} {
		if _, err := a.Create(ctx, fmt.Appendf(nil, "{name: %s, memory: 64M}", name)); err != nil {
			t.Fatal(err)
		}
		if _, err := a.Act(ctx, name, api.Start, 0); err != nil {
			t.Fatal(err)
		}
	}
	protect := []byte("protection: {level: restart}")
	eventually(t, "the peer to say what it has", func() bool {
		cluster, err := a.Cluster(ctx)
		return err == nil && cluster.Members[1].Fits != nil
	})
	if _, err := a.Change(ctx, "one", protect); err != nil {
		t.Fatalf("one guest fits: %v", err)
	}
	wantError(t, "a second guest for b", errOf(a.Change(ctx, "two", protect)), api.Unsafe, "b must run")
	raised := func(n *agent) func() bool {
		return func() bool { return slices.Contains(n.alarmKinds(t), "would-not-fit") }
	}
	if raised(a)() || raised(b)() {
		t.Errorf("alarms although the guests fit: %q, %q", a.alarmKinds(t), b.alarmKinds(t))
	}
	a.Force = true
	if v, err := a.Change(ctx, "two", protect); err != nil || len(v.Warnings) == 0 {
		t.Fatalf("a forced change: %+v, %v", v, err)
	}
	eventually(t, "an alarm on the owner", raised(a))
	eventually(t, "an alarm on the peer", raised(b))
	status, err := a.Status(ctx)
	if err != nil || status.Protected {
		t.Errorf("%+v, %v", status, err)
	}
	if _, err := a.Act(ctx, "two", api.Kill, 0); err != nil {
		t.Fatal(err)
	}
	for _, n := range []*agent{a, b} {
		eventually(t, "the alarm of "+n.config.Name+" to end", func() bool {
			return !raised(n)() && slices.Contains(n.eventKinds(t), "would-not-fit-over")
		})
	}
	b.stop()
	small.GuestMemory = "100M"
	b = runAgent(t, small)
	eventually(t, "an alarm when a node has less memory", raised(b))
	eventually(t, "its peer to say so, too", raised(a))
	for _, name := range []string{"one", "two"} {
		if err := a.Remove(ctx, name, true); err != nil {
			t.Error(err)
		}
	}
}
