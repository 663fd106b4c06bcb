//go:build long

package node_test

import (
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"testing"

	"vmctl/node/api"
)

func TestUnreachablePeer(t *testing.T) {
	t.Parallel()
	a, b := startPair(t)
	ctx := t.Context()
	for name, level := range map[string]string{"web": "resume", "db": "none", "theirs": "none"} {
		owner := a
		if name == "theirs" {
			owner = b
		}
		if _, err := owner.Create(ctx, fmt.Appendf(nil, "{name: %s, memory: 64M, protection: {level: %s}}", name, level)); err != nil {
			t.Fatal(err)
		}
	}
	wantError(t, "a leave of a protected guest's owner", errOf(a.Leave(ctx)), api.Conflict, "")
	eventually(t, "both to know all guests", func() bool {
		ours, err1 := a.VMs(ctx)
		theirs, err2 := b.VMs(ctx)
		return err1 == nil && err2 == nil && len(ours) == 3 && len(theirs) == 3
	})
	wantError(t, "a leave of a replica's holder", errOf(b.Leave(ctx)), api.Conflict, "replica")
	b.stop()
	eventually(t, "the peer to be missed", func() bool {
		cluster, err := a.Cluster(ctx)
		return err == nil && !cluster.Members[1].Reachable && slices.Contains(a.eventKinds(t), "peer-lost")
	})
	v, err := a.VM(ctx, "theirs")
	if err != nil || v.State != "unknown" || v.Owner != "b" || v.Node != "a" {
		t.Errorf("the guest of an unreachable peer: %+v, %v", v, err)
	}
	if vms, err := a.VMs(ctx); err != nil || len(vms) != 3 {
		t.Errorf("%d guests, %v", len(vms), err)
	}
	for _, verb := range []api.LifecycleOperation{api.Start, api.Stop, api.Kill} {
		wantError(t, string(verb)+" of the gone peer's guest", errOf(a.Act(ctx, "theirs", verb, 0)), api.Unreachable, "b")
	}
	wantError(t, "a change of the gone peer's guest", errOf(a.Change(ctx, "theirs", []byte("cpus: 1"))), api.Unreachable, "b")
	wantError(t, "a removal of the gone peer's guest", a.Remove(ctx, "theirs", true), api.Unreachable, "b")
	wantError(t, "a promotion without a word", errOf(a.Promote(ctx, "theirs", false)), api.Unsafe, "")
	wantError(t, "a removal while the peer is gone", a.Remove(ctx, "db", false), api.Unreachable, "--force")
	if err := a.Remove(ctx, "db", true); err != nil {
		t.Errorf("a forced removal: %v", err)
	}
	status, err := a.Status(ctx)
	if err != nil || status.Protected || status.Summary == "" {
		t.Errorf("%+v, %v", status, err)
	}
	b = runAgent(t, b.config)
	eventually(t, "the removal to reach the peer", func() bool {
		vms, err := b.VMs(ctx)
		return err == nil && len(vms) == 2
	})
}

// TestLeave checks that a node can leave while the peer has unprotected guests, and then forgets
// those guests but keeps their files. The node can rejoin, and can also leave when its peer is
// permanently lost.
func TestLeave(t *testing.T) {
	t.Parallel()
	a, b := startPair(t)
	ctx := t.Context()
	names := func(n *agent) (list []string) {
		vms, err := n.VMs(ctx)
		if err != nil {
			t.Fatal(err)
		}
		for _, v := range vms {
			list = append(list, v.Name+" of "+v.Owner)
		}
		return list
	}
	waitForGuests := func(n *agent, want ...string) {
		t.Helper()
		eventually(t, fmt.Sprintf("%s to know %q", n.config.Name, want), func() bool { return slices.Equal(names(n), want) })
	}
	v, err := a.Create(ctx, []byte("{name: web, memory: 64M, protection: {level: resume}}"))
	if err != nil {
		t.Fatal(err)
	}
	if _, err := b.Create(ctx, []byte("{name: theirs, memory: 64M, protection: {level: none}}")); err != nil {
		t.Fatal(err)
	}
	waitForGuests(a, "theirs of b", "web of a")
	waitForGuests(b, "theirs of b", "web of a")
	wantError(t, "a leave of a protected guest's owner", errOf(a.Leave(ctx)), api.Conflict, "First run `vmctl vm set web --protection none`.")
	wantError(t, "a leave of a replica's holder", errOf(b.Leave(ctx)), api.Conflict,
		"If node a is lost and will not come back, fail the guest over with `vmctl ha promote web")
	if _, err := a.Change(ctx, "web", []byte("protection: {level: none}")); err != nil {
		t.Fatal(err)
	}
	left := filepath.Join(b.config.StateDir, "guests", v.UUID)
	if err := os.MkdirAll(left, 0o700); err != nil {
		t.Fatal(err)
	}
	eventually(t, "b to leave", func() bool { _, err := b.Leave(ctx); t.Log(err); return err == nil })
	waitForGuests(b, "theirs of b")
	if _, err := os.Stat(left); err != nil || !slices.Contains(b.eventKinds(t), "guest-left") {
		t.Errorf("the local files of the former peer's guest: %v, %q", err, b.eventKinds(t))
	}
	if list, err := b.Unregistered(ctx); err != nil || len(list) != 1 || !list[0].Left {
		t.Errorf("the unregistered guests are %+v, %v", list, err)
	}
	wantError(t, "a second leave", errOf(b.Leave(ctx)), api.Conflict, "not in a cluster")
	b.stop()
	b = runAgent(t, b.config)
	waitForGuests(b, "theirs of b")
	if _, err := (api.AccessClient{Client: b.Client}).SetAccount(ctx, api.Account{Name: "stranger", Role: api.Administer}); err != nil {
		t.Fatal(err)
	}
	if _, err := b.Join(ctx, a.addr, a.token(t)); err != nil {
		t.Fatalf("a rejoining node: %v", err)
	}
	waitForGuests(b, "theirs of b", "web of a")
	for _, n := range []*agent{a, b} {
		if accounts, err := (api.AccessClient{Client: n.Client}).Accounts(ctx); err != nil || len(accounts) > 0 {
			t.Errorf("%s has the accounts of the joining node: %v, %v", n.config.Name, accounts, err)
		}
	}

	b.stop() // permanently
	eventually(t, "the peer to be missed", func() bool {
		cluster, err := a.Cluster(ctx)
		return err == nil && !cluster.Members[1].Reachable
	})
	if _, err := a.Leave(ctx); err != nil {
		t.Fatalf("leaving with the peer unreachable: %v", err)
	}
	waitForGuests(a, "web of a")
	if !slices.Contains(a.eventKinds(t), "peer-lost-over") {
		t.Errorf("the alarm for the unreachable peer is still active: %q", a.eventKinds(t))
	}
	if v, err := a.Act(ctx, "web", api.Start, 0); err != nil || v.State != "running" {
		t.Errorf("starting a guest without a peer: %+v, %v", v, err)
	}
	if err := a.Remove(ctx, "web", true); err != nil {
		t.Error(err)
	}
}
