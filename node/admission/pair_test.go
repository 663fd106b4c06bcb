package admission

import (
	"slices"
	"strings"
	"testing"

	"vmctl/vm"
)

// TestCapacityProblem checks that a node of unknown capacity neither raises nor clears the alarm.
func TestTooTight(t *testing.T) {
	for name, c := range map[string]struct {
		alone      bool
		mine, told vm.Size
		files      vm.Size // size of the peer's tmpfs
		says       string
		known      bool
	}{
		"both can":                    {mine: 4 * vm.GiB, told: 4 * vm.GiB, known: true},
		"the peer cannot":             {mine: 4 * vm.GiB, told: vm.GiB, says: "b must run guests with 1412MiB of memory, but has only 1GiB: some", known: true},
		"neither can":                 {mine: vm.GiB, told: vm.GiB, says: "a must run guests with 1412MiB of memory, but has only 1GiB; if", known: true},
		"the peer has not said":       {mine: 4 * vm.GiB},
		"this one cannot in any case": {mine: vm.GiB, says: "a must run", known: true},
		"the peer's tmpfs is small":   {mine: 4 * vm.GiB, told: 4 * vm.GiB, files: 1000 * vm.MiB, says: "b must run guests with 1GiB of memory, but its tmpfs has only 1000MiB", known: true},
		"it is just large enough":     {mine: 4 * vm.GiB, told: 4 * vm.GiB, files: vm.GiB, known: true},
		"there is no peer":            {alone: true, mine: vm.MiB, known: true},
	} {
		p := Pair{Self: "a", Hosts: []Host{
			{Name: "a", Has: vm.Use{Memory: c.mine}, Known: true}, {Name: "b", Has: vm.Use{Memory: c.told, Files: c.files}, Known: c.told > 0},
		}}
		if c.alone {
			p.Hosts = p.Hosts[:1]
		}
		spec := vm.Spec{Name: "web", UUID: "u", Memory: vm.GiB, Accel: vm.AccelTCG, Protection: vm.Protection{Level: vm.ProtectResume}}
		p.Guests = []Guest{{Spec: spec, Owner: "a", Wanted: true}}
		text, known := p.TooTight()
		if known != c.known || !strings.Contains(text, c.says) || (text == "") != (c.says == "") {
			t.Errorf("%s: %q, known %t; want %q, %t", name, text, known, c.says, c.known)
		}
	}
}

// TestOneWarningForBothHosts checks that a shortage on both hosts gives a single warning, which is
// the same for create and start.
func TestOneWarningOfBothHosts(t *testing.T) {
	host := func(name string) Host { return Host{Name: name, Has: vm.Use{Memory: vm.GiB, CPUs: 2}, Known: true} }
	p := Pair{Self: "a", Hosts: []Host{host("a"), host("b")}}
	spec := vm.Spec{Name: "web", UUID: "u", CPUs: 4, Memory: vm.GiB, Protection: vm.Protection{Level: vm.ProtectResume}}
	made, err := p.Alone("create", spec, true)
	if err != nil || len(made.Warnings) != 1 {
		t.Errorf("%q, %v", made.Warnings, err)
	}
	if started, _ := p.Alone("start", spec, true); !slices.Equal(started.Warnings, made.Warnings) {
		t.Errorf("created: %q\nstarted: %q", made.Warnings, started.Warnings)
	}
	if _, err := p.Alone("start", spec, false); err == nil || !strings.Contains(err.Error(), "start web: if the other node fails") {
		t.Error(err)
	}
}

// TestCPUWarnings checks that a new guest's CPUs are compared with those of each node on its own.
func TestSlow(t *testing.T) {
	host := func(name string) Host { return Host{Name: name, Has: vm.Use{Memory: vm.GiB, CPUs: 2}, Known: true} }
	other := vm.Spec{Name: "db", UUID: "o", CPUs: 2, Protection: vm.Protection{Level: vm.ProtectResume}}
	p := Pair{Self: "a", Hosts: []Host{host("a"), host("b")}}
	for _, c := range []struct {
		cpus  int
		owner string
		want  string
	}{
		{2, "", ""},
		{1, "b", "if the other node fails, guests with 3 CPUs must share the 2 CPUs of a, or guests with 3 CPUs must share the 2 CPUs of b"},
		{4, "", "web has 4 CPUs, but node a has only 2 and node b has only 2"},
	} {
		if p.Guests = nil; c.owner != "" {
			p.Guests = []Guest{{Spec: other, Owner: c.owner, Wanted: true}}
		}
		spec := vm.Spec{Name: "web", UUID: "u", CPUs: c.cpus, Protection: vm.Protection{Level: vm.ProtectResume}}
		if got := strings.Join(p.Slow(spec), "; "); got != c.want {
			t.Errorf("%d CPUs: %q, want %q", c.cpus, got, c.want)
		}
	}
}
