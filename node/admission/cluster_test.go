package admission

import (
	"slices"
	"strings"
	"testing"

	"vmctl/vm/specs"
)

// TestCapacityProblem checks that a node of unknown capacity neither raises nor clears the alarm
// about failover capacity.
func TestCapacityProblem(t *testing.T) {
	for name, c := range map[string]struct {
		alone                   bool
		localMemory, peerMemory specs.Size
		files                   specs.Size // size of the peer's tmpfs
		want                    string
		known                   bool
	}{
		"both can": {localMemory: 4 * specs.GiB, peerMemory: 4 * specs.GiB, known: true},
		"the peer cannot": {
			localMemory: 4 * specs.GiB, peerMemory: specs.GiB,
			want: "b must run guests with 1412MiB of memory, but has only 1GiB: some", known: true,
		},
		"neither can": {
			localMemory: specs.GiB, peerMemory: specs.GiB,
			want: "a must run guests with 1412MiB of memory, but has only 1GiB; if", known: true,
		},
		"the peer has not said":       {localMemory: 4 * specs.GiB},
		"this one cannot in any case": {localMemory: specs.GiB, want: "a must run", known: true},
		"the peer's tmpfs is small": {
			localMemory: 4 * specs.GiB, peerMemory: 4 * specs.GiB, files: 1000 * specs.MiB,
			want: "b must run guests with 1GiB of memory, but its tmpfs has only 1000MiB", known: true,
		},
		"it is just large enough": {localMemory: 4 * specs.GiB, peerMemory: 4 * specs.GiB, files: specs.GiB, known: true},
		"there is no peer":        {alone: true, localMemory: specs.MiB, known: true},
	} {
		p := Cluster{Self: "a", Hosts: []Host{
			{Name: "a", Capacity: specs.ResourceRequirements{Memory: c.localMemory}, CapacityKnown: true},
			{Name: "b", Capacity: specs.ResourceRequirements{Memory: c.peerMemory, TmpfsMemory: c.files}, CapacityKnown: c.peerMemory > 0},
		}}
		if c.alone {
			p.Hosts = p.Hosts[:1]
		}
		spec := specs.Spec{Name: "web", UUID: "u", Memory: specs.GiB, Accel: specs.AccelTCG, Protection: specs.Protection{Level: specs.ProtectResume}}
		p.Guests = []Guest{{Spec: spec, Owner: "a", ShouldRun: true}}
		text, known := p.FailoverCapacityProblem()
		if known != c.known || !strings.Contains(text, c.want) || (text == "") != (c.want == "") {
			t.Errorf("%s: %q, known %t; want %q, %t", name, text, known, c.want, c.known)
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
