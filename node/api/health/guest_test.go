package health

import (
	"strings"
	"testing"

	"vmctl/node/api"
)

func running(name, owner, partner string) api.VM {
	return api.VM{
		Name: name, State: "running", Run: true, Owner: owner, Node: owner, Protection: api.Protection{Level: "resume"},
		Replica:    &api.Replica{Node: partner, State: "synced", Trial: &api.QEMUCompatCheck{State: api.TrialLoads}},
		Redundancy: &api.Redundancy{Partner: partner, PartnerReachable: true, ReplicaCurrent: true},
	}
}

func stop(v *api.VM) {
	v.State = "stopped"
	v.Run = false
	v.Replica = nil
}

func loseOwner(v *api.VM) {
	v.State = api.StateUnknown
	v.Node = "b"
	v.Redundancy = nil
}

func TestGuest(t *testing.T) {
	const whileRunning = "stop reboot pause reset kill clone"
	for name, test := range map[string]struct {
		change func(*api.VM)
		around Surroundings
		want   string
	}{
		"protected": {change: func(*api.VM) {}, want: "running resumes: " + whileRunning},
		"untried":   {change: func(v *api.VM) { v.Replica.Trial = nil }, want: "running boots-only: " + whileRunning},
		"migrating": {change: func(v *api.VM) { v.Protection.Configured = "restart" }, want: "running boots: " + whileRunning},
		"no bridge": {change: func(v *api.VM) { v.Replica.Lacks = "br0" }, want: "running blocked: " + whileRunning},
		"resync":    {change: func(v *api.VM) { v.Replica.State = "resync" }, want: "running resync: " + whileRunning},
		"paused":    {change: func(v *api.VM) { v.State = "paused" }, want: "paused resumes: unpause reset kill clone"},
		"frozen":    {change: func(v *api.VM) { v.State = "frozen" }, want: "down resumes: kill"},
		"drill":     {change: func(v *api.VM) { v.State = "frozen"; v.InDrill = true }, want: "paused resumes: kill"},
		"hung QEMU": {change: func(v *api.VM) { v.State = "unknown" }, want: "may-be-down resumes: kill"},
		"stopped":   {change: stop, around: Surroundings{HasDestination: true}, want: "stopped current: start migrate clone remove"},
		"template":  {change: func(v *api.VM) { stop(v); v.Template = true }, want: "stopped current: clone remove"},
		"locked":    {change: func(v *api.VM) { stop(v); v.Locked = true }, want: "stopped current: start clone"},
		"outdated":  {change: func(v *api.VM) { stop(v); v.Redundancy.ReplicaCurrent = false }, want: "stopped outdated: start clone remove"},
		"at another site": {
			change: func(v *api.VM) { stop(v); v.Locked = true }, around: Surroundings{IsAtOtherSite: true}, want: "stopped current: clone remove",
		},
		"dead host": {change: loseOwner, want: "may-be-down unknown: "},
		"stopped on a dead host": {
			change: func(v *api.VM) { stop(v); loseOwner(v) }, around: Surroundings{CanTakeOver: true, HasDestination: true},
			want: "stopped unknown: start migrate clone",
		},
	} {
		v := running("web", "a", "b")
		test.change(&v)
		v = Guest(v, test.around)

		got := v.Health + " " + v.Protection.State + ": " + strings.Join(v.Actions, " ")
		if got != test.want {
			t.Errorf("%s: %q, want %q", name, got, test.want)
		}
		if strings.HasSuffix(got, api.ActionRemove) == (v.Refusals[api.ActionRemove] != "") {
			t.Errorf("%s: the actions %q do not fit the refusals %q", name, v.Actions, v.Refusals)
		}
	}
}

func TestObstaclesAreToldBeforehand(t *testing.T) {
	v := running("web", "a", "b")
	if plain := Guest(v, Surroundings{}); plain.Cautions != nil || plain.Refusals[api.ActionRestore] != "" {
		t.Errorf("a plain guest has the cautions %q and the refusals %q", plain.Cautions, plain.Refusals)
	}

	v.Locked = true
	v = Guest(v, Surroundings{AttachedDisk: "stored1"})
	if !strings.Contains(v.Cautions[string(api.Reboot)], "stored1") || !strings.Contains(v.Refusals[api.ActionRestore], "locked") {
		t.Errorf("the cautions are %q, and the refusals %q", v.Cautions, v.Refusals)
	}

	loseOwner(&v)
	if refusals := Guest(v, Surroundings{}).Refusals; !strings.Contains(refusals[api.ActionRestore], "its host") || refusals[api.ActionCapture] == "" {
		t.Errorf("without its host, the refusals are %q", refusals)
	}
}
