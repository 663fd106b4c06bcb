package guests_test

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"strings"
	"testing"

	"vmctl/node/api"
	"vmctl/node/operation"
	"vmctl/node/records"
	"vmctl/node/service/agenttest"
	"vmctl/node/service/guests"
	"vmctl/vm/cloudinit"
	"vmctl/vm/specs"
)

func TestPendingChanges(t *testing.T) {
	defers := func(patch string) func(*agenttest.Agent, guests.PendingChanges) error {
		return func(n *agenttest.Agent, p guests.PendingChanges) error {
			return errorOf(p.ChangeOrDefer(n.T.Context(), "web", []byte(patch), false))
		}
	}
	sets := func(patch string) func(*agenttest.Agent, guests.PendingChanges) error {
		return func(n *agenttest.Agent, _ guests.PendingChanges) error { return n.Set("web", patch, false) }
	}
	for name, test := range map[string]struct {
		meanwhile func(*agenttest.Agent, guests.PendingChanges) error
		want      string // its CPUs, its memory and the number of pending changes after a start
	}{
		"another setting changes": {sets("labels: {a: b}"), "2 96MiB 0"},
		"changes add up":          {defers("memory: 80M"), "2 80MiB 0"},
		"one is taken back":       {defers("cpus: 1"), "1 96MiB 0"},
		"a direct change wins":    {sets("cpus: 1"), "1 96MiB 0"},
		"the stopped guest is edited": {func(n *agenttest.Agent, p guests.PendingChanges) error {
			n.Must(errors.Join(n.Do("web", api.Stop), defers("{description: back, memory: 80M}")(n, p)))
			if v := n.Show("web"); fmt.Sprint(v.Pending) != "[{cpus 1 2} {memory 64MiB 80MiB}]" || v.Description != "back" {
				return fmt.Errorf("the stopped guest is %+v", v)
			}
			return nil
		}, "2 80MiB 0"},
		"they are discarded": {func(n *agenttest.Agent, p guests.PendingChanges) error {
			return errorOf(p.DiscardPending(n.T.Context(), "web"))
		}, "1 64MiB 0"},
		"an impossible change is refused": {func(n *agenttest.Agent, p guests.PendingChanges) error {
			for _, patch := range []string{"memory: 900T", "firmware: uefi", "kernel: /boot/vmlinuz", "name: other"} {
				if defers(patch)(n, p) == nil {
					return errors.New(patch + " was accepted")
				}
			}
			return nil
		}, "2 96MiB 0"},
		"a change has become impossible": {func(n *agenttest.Agent, _ guests.PendingChanges) error {
			return n.Guests.Get(n.Show("web").UUID).UpdateRecord(func(r *records.Guest) {
				r.Pending = &specs.Pending{Keys: []string{"memory"}, Values: specs.Spec{Memory: specs.TiB}}
			})
		}, "1 64MiB 1"},
	} {
		t.Run(name, func(t *testing.T) {
			agenttest.WithNode(t, func(t *testing.T, n *agenttest.Agent) {
				p, spec := guests.PendingChanges{Editor: n.Editor, Creator: n.Creator, Power: n.Power}, agenttest.Spec("web", specs.ProtectNone)
				spec.CPUs, spec.Memory = 1, 64*specs.MiB
				n.MustRun(spec)
				n.Must(defers("{cpus: 2, memory: 96M, description: front}")(n, p))
				if v := n.Show("web"); fmt.Sprint(v.Pending) != "[{cpus 1 2} {memory 64MiB 96MiB}]" || v.CPUs != 1 || v.Description != "front" {
					t.Fatalf("the running guest is %+v", v)
				}
				if n.Must(test.meanwhile(n, p)); n.Show("web").Run {
					n.Must(n.Do("web", api.Stop))
				}
				v, err := p.Act(t.Context(), "web", api.Start, api.LifecycleOptions{})
				if got := fmt.Sprintf("%d %s %d", v.CPUs, v.Memory, len(v.Pending)); err != nil || got != test.want || !v.Run {
					t.Errorf("got %s (%v, %q), want %s", got, err, v.Warnings, test.want)
				}
			})
		})
	}
}

func TestAddressesStayWithTheirNICs(t *testing.T) {
	agenttest.WithNode(t, func(t *testing.T, n *agenttest.Agent) {
		p, spec := guests.PendingChanges{Editor: n.Editor, Creator: n.Creator, Power: n.Power}, agenttest.Spec("web", specs.ProtectNone)
		spec.NICs = make([]specs.NIC, 3)
		spec.CloudInit = &cloudinit.CloudInit{IP: []string{"10.0.0.2/24", "10.1.0.2/24"}}
		n.MustRun(spec)
		g := n.Guests.Get(n.Show("web").UUID)
		before := g.Spec()
		n.Must(errorOf(p.ChangeOrDefer(t.Context(), "web", fmt.Appendf(nil, "nics: [{mac: %q}, {mac: %q}]", before.NICs[1].MAC, before.NICs[2].MAC), false)))
		if now := g.Spec().CloudInit; len(now.IP) != 2 {
			t.Errorf("the addresses have changed before the NICs: %q", now.IP)
		}
		n.Must(n.Do("web", api.Stop))
		n.Must(errorOf(p.Act(t.Context(), "web", api.Start, api.LifecycleOptions{})))
		if now := g.Spec(); fmt.Sprint(now.CloudInit.IP) != "[10.1.0.2/24]" || now.NICs[1].Slot != 3 {
			t.Errorf("the NICs are %+v, with the addresses %q", now.NICs, now.CloudInit.IP)
		}
	})
}

func TestPendingRemovalOfANIC(t *testing.T) {
	for name, test := range map[string]struct {
		addresses []string
		meanwhile string
		isDirect  bool
		want      string
	}{
		"it is taken back":                {[]string{"10.0.0.2/24", "10.1.0.2/24"}, "nics: [{}, {mac: '52:54:00:00:00:02'}]", false, "[10.0.0.2/24 10.1.0.2/24]"},
		"the present NICs get an address": {nil, "cloud_init: {ip: [10.0.0.5/24]}", true, "[10.0.0.5/24]"},
	} {
		t.Run(name, func(t *testing.T) {
			agenttest.WithNode(t, func(t *testing.T, n *agenttest.Agent) {
				p, spec := guests.PendingChanges{Editor: n.Editor, Creator: n.Creator, Power: n.Power}, agenttest.Spec("web", specs.ProtectNone)
				spec.NICs, spec.CloudInit = []specs.NIC{{MAC: "52:54:00:00:00:01"}, {MAC: "52:54:00:00:00:02"}}, &cloudinit.CloudInit{IP: test.addresses}
				if test.addresses != nil {
					spec.CloudInit.Gateway = "10.0.0.1"
				}
				g := n.Guests.Get(n.MustRun(spec))
				n.Must(errorOf(p.ChangeOrDefer(t.Context(), "web", []byte("nics: [{mac: '52:54:00:00:00:02'}]"), false)))
				if test.isDirect {
					n.Must(n.Set("web", test.meanwhile, false))
				} else {
					n.Must(errorOf(p.ChangeOrDefer(t.Context(), "web", []byte(test.meanwhile), false)))
				}
				now, pending := g.Spec().CloudInit, n.Show("web").Pending
				if fmt.Sprint(now.IP) != test.want || now.Gateway != spec.CloudInit.Gateway || len(pending) > 0 {
					t.Errorf("the addresses are %q with the gateway %q, and %v is pending", now.IP, now.Gateway, pending)
				}
			})
		})
	}
}

func TestDiskThatCannotBePluggedInWaits(t *testing.T) {
	agenttest.WithNode(t, func(t *testing.T, n *agenttest.Agent) {
		p, asked := guests.PendingChanges{Editor: n.Editor, Creator: n.Creator, Power: n.Power}, false
		p.AddDisk = func(context.Context, string, specs.Disk, bool) (api.VM, error) {
			asked = true
			return api.VM{}, guests.NeedsRestartError{Refusal: errors.New("its QEMU has no access to Ceph")}
		}
		spec := agenttest.Spec("web", specs.ProtectNone)
		spec.Hotplug = new(true)
		n.MustRun(spec)
		if v, err := p.AddDiskOrDefer(t.Context(), "web", specs.Disk{Size: specs.GiB}, false); err != nil || !asked || len(v.Pending) == 0 {
			t.Errorf("%v are pending (tried at once: %t): %v", v.Pending, asked, err)
		}
	})
}

func TestPendingNICLimitsTheRulesAndCanBeRemoved(t *testing.T) {
	agenttest.WithNode(t, func(t *testing.T, n *agenttest.Agent) {
		const mac = "52:54:00:00:00:01"
		p := guests.PendingChanges{Editor: n.Editor, Creator: n.Creator, Power: n.Power}
		n.MustRun(agenttest.Spec("web", specs.ProtectNone))
		before := n.Show("web").Revision

		n.Must(errorOf(p.AddNICOrDefer(t.Context(), "web", specs.NIC{Type: specs.NICUser, MAC: mac}, false)))
		if v := n.Show("web"); len(v.Pending) == 0 || v.Revision == before {
			t.Fatalf("%v is pending, and the revision is %s as before", v.Pending, v.Revision)
		}
		n.WantRefusal(n.Set("web", "allow_in: ['tcp:22']", false), api.Conflict, "pending changes")

		n.Must(errorOf(n.Editor.RemoveNIC(t.Context(), "web", mac)))
		if pending := n.Show("web").Pending; len(pending) > 0 {
			t.Errorf("%v is still pending", pending)
		}
	})
}

func TestBadSpecNamesItsFieldAndReason(t *testing.T) {
	agenttest.WithNode(t, func(t *testing.T, n *agenttest.Agent) {
		n.MustRun(agenttest.Spec("web", specs.ProtectNone))

		for patch, want := range map[string][2]string{
			`{"cpus": 1, "memory": "lots"}`:          {"memory", `size "lots"`},
			`{"cpus": 1, "memory": "128"}`:           {"memory", "memory 128 is less"},
			`{"cpus": 0}`:                            {"cpus", "cpus: use more than 0"},
			`{"limits": {"io_read": "fast"}}`:        {"limits.io_read", `size "fast"`},
			`{"limits": {"cpu_weight": -1}}`:         {"limits.cpu_weight", "limits cpu_weight"},
			`{"nics": [{"type": "user", mac: "x"}]}`: {"nics.mac", `mac "x"`},
			`{"allow_in": ["foo"]}`:                  {"allow_in", "allow-in: "},
			`{"cloud_init": {"gateway": "x"}}`:       {"cloud_init.gateway", "cloud_init gateway"},
		} {
			var sent struct{ Message, Field, Reason string }
			data, _ := json.Marshal(api.AsSpecError(n.Set("web", patch, false)))
			n.Must(json.Unmarshal(data, &sent))
			if sent.Field != want[0] || !strings.HasPrefix(sent.Reason, want[1]) || !strings.Contains(sent.Message, "bad spec") {
				t.Errorf("%s: got %s, want %q", patch, data, want)
			}
		}
	})
}

func TestEditChecksItsConditionInItsTurn(t *testing.T) {
	agenttest.WithNode(t, func(t *testing.T, n *agenttest.Agent) {
		n.MustRun(agenttest.Spec("web", specs.ProtectNone))
		outdated := operation.WithCondition(t.Context(), func() error { return api.Errorf(api.Conflict, "outdated") })

		n.WantRefusal(errorOf(n.Editor.Change(outdated, "web", []byte("description: mine"), false)), api.Conflict, "outdated")
		if description := n.Show("web").Description; description != "" {
			t.Errorf("the description is %q", description)
		}
	})
}
