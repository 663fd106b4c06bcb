package node_test

import (
	"fmt"
	"testing"

	"vmctl/node/api"
)

// TestDuplicateMACIsRefused checks that two guests of a cluster cannot share a MAC address without
// --force, whichever nodes they are on.
func TestDuplicateMACIsRefused(t *testing.T) {
	t.Parallel()
	a, b := startPair(t)
	ctx := t.Context()
	spec := func(name, mac string) []byte {
		return fmt.Appendf(nil, "{name: %s, memory: 16M, nics: [{bridge: lo, mac: '%s'}]}", name, mac)
	}
	const mac = "52:54:00:00:00:01"
	if _, err := a.Create(ctx, spec("web", mac)); err != nil {
		t.Fatal(err)
	}
	wantError(t, "a copy on the other host", errOf(b.Create(ctx, spec("copy", mac))), api.Unsafe, "guest web on node a")
	if _, err := b.Create(ctx, spec("copy", "52:54:00:00:00:02")); err != nil {
		t.Fatal(err)
	}
	change := fmt.Appendf(nil, "{nics: [{bridge: lo, mac: '%s'}]}", mac)
	wantError(t, "a change", errOf(b.Change(ctx, "copy", change)), api.Unsafe, "guest web on node a")
	b.Force = true
	v, err := b.Change(ctx, "copy", change)
	if err != nil || len(v.Warnings) != 1 {
		t.Fatalf("with force: %q, %v", v.Warnings, err)
	}
	b.Force = false
	if v, err := b.Change(ctx, "copy", []byte("memory: 32M")); err != nil || len(v.Warnings) > 0 {
		t.Errorf("another change: %q, %v", v.Warnings, err)
	}
}
