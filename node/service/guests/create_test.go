package guests_test

import (
	"context"
	"errors"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"vmctl/node/api"
	"vmctl/node/cluster"
	"vmctl/node/service/agenttest"
	"vmctl/vm"
	"vmctl/vm/specs"
)

func createGuest(n *agenttest.Agent, spec specs.Spec, force bool) error {
	return errorOf(n.Creator.Create(n.T.Context(), spec, force))
}

func setMaintenance(n *agenttest.Agent, on bool) {
	n.T.Helper()
	n.Must(n.Self.Update(func(r *cluster.LocalNodeRecord) { r.Maintenance = on }))
}

// wantGuestDirs checks the number of guest directories, including partial ones.
func wantGuestDirs(n *agenttest.Agent, count int) {
	n.T.Helper()
	if dirs, _ := os.ReadDir(filepath.Dir(n.Layout("any").State)); len(dirs) != count {
		n.T.Errorf("the guest directories are %v, want %d", dirs, count)
	}
}

func TestCreateRefusals(t *testing.T) {
	agenttest.WithPair(t, func(t *testing.T, n *agenttest.Agent) {
		id := n.MustCreate(agenttest.Spec("web", specs.ProtectNone))
		n.AddPeerGuest(agenttest.Spec("db", specs.ProtectNone))
		for _, test := range []struct {
			change func(*specs.Spec)
			code   api.Code
			says   string
		}{
			{func(s *specs.Spec) { s.Name = "web" }, api.Conflict, "web on node a"},
			{func(s *specs.Spec) { s.Name = "db" }, api.Conflict, "db on node b"},
			{func(s *specs.Spec) { s.UUID = id }, api.Conflict, "`uuid`"},
			{func(s *specs.Spec) { s.Recovery.After = []string{"nosuch"} }, api.Usage, "nosuch"},
			{func(s *specs.Spec) { s.Recovery.Home = "c" }, api.Usage, `"c"`},
		} {
			spec := agenttest.Spec("new", specs.ProtectNone)
			test.change(&spec)
			n.WantRefusal(createGuest(n, spec, true), test.code, test.says) // --force overrides none of these
		}
		wantGuestDirs(n, 1)
	})
}

// TestCreateKeepsFailoverCapacity checks that a protected guest is refused if one node could not run
// all protected guests, and that --force leaves a trace.
func TestCreateKeepsFailoverCapacity(t *testing.T) {
	agenttest.WithPair(t, func(t *testing.T, n *agenttest.Agent) {
		n.AddPeerGuest(agenttest.LargeSpec("db", specs.ProtectRestart))
		n.WantRefusal(createGuest(n, agenttest.LargeSpec("web", specs.ProtectRestart), false), api.Unsafe, "--force")
		n.MustCreate(agenttest.LargeSpec("unprotected", specs.ProtectNone))
		v, err := n.Creator.Create(t.Context(), agenttest.LargeSpec("web", specs.ProtectRestart), true)
		if events := n.Logged("overcommitted"); err != nil || len(v.Warnings) == 0 || len(events) != 1 {
			t.Errorf("with --force: error %v, warnings %q, events %q", err, v.Warnings, events)
		}
	})
}

// TestCreateConsidersPeer checks that a protected guest is checked against the peer's free space.
func TestCreateConsidersPeer(t *testing.T) {
	agenttest.WithPair(t, func(t *testing.T, n *agenttest.Agent) {
		info := n.PeerInfo()
		info.FreeDiskBytes = 1 << 20
		n.SetPeerInfo(info)
		for _, level := range []string{specs.ProtectRestart, specs.ProtectNone} {
			spec := agenttest.Spec("web-"+level, level)
			spec.Disks = []specs.Disk{{Size: 2 * specs.MiB}}
			v, err := n.Creator.Create(t.Context(), spec, false)
			if warned := strings.Contains(strings.Join(v.Warnings, " "), "b has only"); err != nil || warned != (level != specs.ProtectNone) {
				t.Errorf("protection %s: error %v, warnings %q", level, err, v.Warnings)
			}
		}
	})
}

// TestCommandsDuringCreate checks that writing a guest's disks, which can take hours, reserves its
// name but blocks neither other guests nor maintenance.
func TestCommandsDuringCreate(t *testing.T) {
	agenttest.WithNode(t, func(t *testing.T, n *agenttest.Agent) {
		v, err := n.Creator.CreateWithDefaults(t.Context(), agenttest.Spec("web", specs.ProtectNone), false, func(context.Context, vm.Layout) error {
			admitted := make(chan struct{})
			go func() { n.Capacity.LockAdmission()(); close(admitted) }()
			select {
			case <-admitted:
			case <-time.After(time.Second):
				return errors.New("no other guest can be created meanwhile")
			}
			n.WantRefusal(createGuest(n, agenttest.Spec("web", specs.ProtectNone), false), api.Conflict, "being created")
			n.MustCreate(agenttest.Spec("db", specs.ProtectNone))
			setMaintenance(n, true)
			return nil
		})
		n.Must(err)
		if !slices.ContainsFunc(v.Warnings, func(w string) bool { return strings.Contains(w, "maintenance") }) || v.Run {
			t.Errorf("the guest should run: %t; warnings %q", v.Run, v.Warnings)
		}
	})
}

// TestInterruptedCreate checks that a guest exists either completely or not at all.
func TestInterruptedCreate(t *testing.T) {
	agenttest.WithNode(t, func(t *testing.T, n *agenttest.Agent) {
		spec, failure := agenttest.Spec("web", specs.ProtectNone), errors.New("the image is damaged")
		_, err := n.Creator.CreateWithDefaults(t.Context(), spec, false, func(context.Context, vm.Layout) error { return failure })
		if !errors.Is(err, failure) {
			t.Errorf("got %v, want %v", err, failure)
		}
		wantGuestDirs(n, 0)

		ctx, disconnect := context.WithCancel(t.Context())
		defer disconnect()
		n.Must(errorOf(n.Creator.CreateWithDefaults(ctx, spec, false, func(context.Context, vm.Layout) error { disconnect(); return nil })))
		n.Must(n.Do("web", api.Start))
	})
}

// TestUnavailableNodeTakesNoWork checks that a node in maintenance or shutting down refuses to create
// and start guests, even with --force, but still lets the user stop and remove them.
func TestUnavailableNodeTakesNoWork(t *testing.T) {
	for says, change := range map[string]func(*cluster.LocalNodeRecord){
		"maintenance off": func(r *cluster.LocalNodeRecord) { r.Maintenance = true },
		"shut down":       func(r *cluster.LocalNodeRecord) { r.Down = true },
	} {
		agenttest.WithNode(t, func(t *testing.T, n *agenttest.Agent) {
			n.MustRun(agenttest.Spec("web", specs.ProtectNone))
			n.Must(n.Self.Update(change))
			n.WantRefusal(createGuest(n, agenttest.Spec("db", specs.ProtectNone), true), api.Conflict, says)
			n.Must(n.Do("web", api.Stop))
			n.WantRefusal(errorOf(n.Power.Act(t.Context(), "web", api.Start, api.LifecycleOptions{Force: true})), api.Conflict, says)
			wantStopped(n, "web")
			n.Must(n.Remover.Remove(t.Context(), "web", false))
			wantGuestDirs(n, 0)
		})
	}
}

func TestRemoveRunningGuest(t *testing.T) {
	agenttest.WithPair(t, func(t *testing.T, n *agenttest.Agent) {
		n.MustRun(agenttest.Spec("web", specs.ProtectNone))
		n.WantRefusal(n.Remover.Remove(t.Context(), "web", false), api.Conflict, "vm stop web")
		if n.QEMU.Running() != 1 {
			t.Fatal("a refused removal has stopped the guest")
		}
		n.Must(n.Remover.Remove(t.Context(), "web", true))
		if n.QEMU.Running() != 0 {
			t.Error("the removed guest still runs")
		}
		wantGuestDirs(n, 0)
		n.MustCreate(agenttest.Spec("web", specs.ProtectNone)) // the name is free at once
	})
}

func TestRemoveWhilePeerIsLost(t *testing.T) {
	agenttest.WithPair(t, func(t *testing.T, n *agenttest.Agent) {
		n.MustCreate(agenttest.Spec("web", specs.ProtectRestart))
		n.LosePeer()
		n.WantRefusal(n.Remover.Remove(t.Context(), "web", false), api.Unreachable, "--force")
		wantGuestDirs(n, 1)
		report, err := n.Remover.RemoveVM(t.Context(), "web", true)
		n.Must(err)
		if !slices.ContainsFunc(report.Deleted, func(f api.RemovedGuestFile) bool { return f.Node == "b" && strings.HasSuffix(f.What, "back)") }) {
			t.Errorf("the report does not mention the deferred deletion of the replica: %+v", report)
		}
		wantGuestDirs(n, 0)
	})
}

// TestUUIDReuseAfterRemoval checks that neither the peer nor the witness can mistake a new guest
// for a removed one. The new guest gets a higher epoch, or another UUID if the peer does not know
// of the removal.
func TestUUIDReuseAfterRemoval(t *testing.T) {
	agenttest.WithPair(t, func(t *testing.T, n *agenttest.Agent) {
		spec := agenttest.Spec("web", specs.ProtectRestart)
		spec.UUID = n.MustCreate(spec)
		n.Must(n.Remover.Remove(t.Context(), "web", false))
		synctest.Wait()
		n.MustCreate(spec)
		if v := n.Show("web"); v.UUID != spec.UUID || v.Epoch <= 2 { // the peer may have used epoch 2
			t.Errorf("the guest has UUID %s and epoch %d, want %s and more than 2", v.UUID, v.Epoch, spec.UUID)
		}

		n.LosePeer()
		n.Must(n.Remover.Remove(t.Context(), "web", true))
		v, err := n.Creator.Create(t.Context(), spec, false)
		if err != nil || v.UUID == spec.UUID || !strings.Contains(strings.Join(v.Warnings, " "), v.UUID) {
			t.Errorf("the guest has UUID %s and the warnings %q (%v), want a new UUID and a warning", v.UUID, v.Warnings, err)
		}
	})
}

// errorOf discards the result of a command.
func errorOf[T any](_ T, err error) error { return err }
