package admission

import (
	"slices"
	"strings"
	"testing"

	"vmctl/vm/specs"
)

// TestGuestsFit checks both kinds of memory, and that a node of unknown capacity gets no verdict.
func TestGuestsFit(t *testing.T) {
	spec := specs.Spec{Name: "web", UUID: "u", Memory: specs.GiB, Accel: specs.AccelTCG, Protection: specs.Protection{Level: specs.ProtectResume}}
	for has, want := range map[specs.ResourceRequirements]string{
		{}:                      "",
		{Memory: 4 * specs.GiB}: "",
		{Memory: specs.GiB}:     "b must run guests with 1412MiB of memory, but has only 1GiB",
		{Memory: 4 * specs.GiB, TmpfsMemory: 1000 * specs.MiB}: "b must run guests with 1GiB of memory, but its tmpfs has only 1000MiB",
		{Memory: 4 * specs.GiB, TmpfsMemory: specs.GiB}:        "",
	} {
		p := Cluster{Self: "a", Hosts: []Host{{Name: "a"}, {Name: "b", Capacity: has, CapacityKnown: has.Memory > 0}}}
		p.Guests = []Guest{{Spec: spec, Owner: "a", ShouldRun: true}}
		need, fits := p.GuestsFitIfPeerFails("b")
		if text := FailoverShortageText("b", need, has); (fits != nil) != (has.Memory > 0) || fits != nil && *fits != (want == "") || !strings.Contains(text, want) {
			t.Errorf("%+v: %v, %q; want %q", has, fits, text, want)
		}
	}
}

// TestOneWarningForBothHosts checks that a shortage on both hosts gives a single warning, which is
// the same for create and start.
func TestOneWarningForBothHosts(t *testing.T) {
	host := func(name string) Host {
		return Host{Name: name, Capacity: specs.ResourceRequirements{Memory: specs.GiB, CPUs: 2}, CapacityKnown: true}
	}
	p := Cluster{Self: "a", Hosts: []Host{host("a"), host("b")}}
	spec := specs.Spec{Name: "web", UUID: "u", CPUs: 4, Memory: specs.GiB, Protection: specs.Protection{Level: specs.ProtectResume}}
	created, err := p.CheckFailoverCapacity("create", spec, true)
	if err != nil || len(created.Warnings) != 1 {
		t.Errorf("%q, %v", created.Warnings, err)
	}
	if started, _ := p.CheckFailoverCapacity("start", spec, true); !slices.Equal(started.Warnings, created.Warnings) {
		t.Errorf("created: %q\nstarted: %q", created.Warnings, started.Warnings)
	}
	if _, err := p.CheckFailoverCapacity("start", spec, false); err == nil || !strings.Contains(err.Error(), "start web: if another node fails") {
		t.Error(err)
	}
}

// TestCPUWarnings checks that a new guest's CPUs are compared with those of each node on its own.
func TestCPUWarnings(t *testing.T) {
	host := func(name string) Host {
		return Host{Name: name, Capacity: specs.ResourceRequirements{Memory: specs.GiB, CPUs: 2}, CapacityKnown: true}
	}
	other := specs.Spec{Name: "db", UUID: "o", CPUs: 2, Protection: specs.Protection{Level: specs.ProtectResume}}
	p := Cluster{Self: "a", Hosts: []Host{host("a"), host("b")}}
	for _, c := range []struct {
		cpus  int
		owner string
		want  string
	}{
		{2, "", ""},
		{1, "b", "if another node fails, guests with 3 CPUs must share the 2 CPUs of a, or guests with 3 CPUs must share the 2 CPUs of b"},
		{4, "", "web has 4 CPUs, but node a has only 2 and node b has only 2"},
	} {
		if p.Guests = nil; c.owner != "" {
			p.Guests = []Guest{{Spec: other, Owner: c.owner, ShouldRun: true}}
		}
		spec := specs.Spec{Name: "web", UUID: "u", CPUs: c.cpus, Protection: specs.Protection{Level: specs.ProtectResume}}
		if got := strings.Join(p.CPUOvercommitWarnings(spec), "; "); got != c.want {
			t.Errorf("%d CPUs: %q, want %q", c.cpus, got, c.want)
		}
	}
}
