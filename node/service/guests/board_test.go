package guests_test

import (
	"os"
	"strings"
	"testing"
	"time"

	"vmctl/node/api"
	"vmctl/node/records"
	"vmctl/node/service/agenttest"
	"vmctl/node/service/guests"
	"vmctl/store/needtest"
	"vmctl/vm"
	"vmctl/vm/specs"
)

func windowsSpec(name, level string) specs.Spec {
	spec := agenttest.Spec(name, level)
	spec.OS = specs.OSWindows
	spec.Firmware = specs.FirmwareBIOS
	spec.Display = specs.DisplayNone
	return spec
}

func TestRollbackIsAnnounced(t *testing.T) {
	agenttest.WithNode(t, func(t *testing.T, n *agenttest.Agent) {
		g := n.Guests.Get(n.MustCreate(windowsSpec("office", specs.ProtectNone)))
		bootedID := func() string {
			n.Must(n.Do("office", api.Start))
			line := strings.Join(g.State().Machine().Guard().LaunchConfig().Argv, " ")
			n.Must(n.Do("office", api.Stop))
			_, rest, _ := strings.Cut(line, "vmgenid0,guid=")
			id, _, _ := strings.Cut(rest, " ")
			return id
		}

		first := bootedID()
		if again := bootedID(); first == "" || again != first {
			t.Errorf("two boots have the IDs %q and %q", first, again)
		}

		recreated := g.State().Record()
		recreated.Created = recreated.Created.Add(time.Second)
		if recreated.GenerationID() == first {
			t.Error("a guest that is created from a backup has the original's ID")
		}

		n.Must(g.Restorer.Restore(t.Context(), records.PendingRestore{Name: "monday", Spec: g.Spec()}))
		if bootedID() == first {
			t.Error("a restore keeps the ID")
		}
	})
}

func TestSecureBootAndTPMAreAddedLater(t *testing.T) {
	needtest.That(t, vm.CheckUEFIInstalled(true) == nil, "the package ovmf")
	needtest.Programs(t, "swtpm")
	agenttest.WithNode(t, func(t *testing.T, n *agenttest.Agent) {
		g := n.Guests.Get(n.MustCreate(agenttest.LargeSpec("web", specs.ProtectNone)))
		n.WantRefusal(n.Set("web", "secure_boot: true", false), api.Usage, "firmware")
		n.Must(n.Do("web", api.Start))

		const change = "{firmware: uefi, secure_boot: true, tpm: true}"
		n.WantRefusal(n.Set("web", change, false), api.Conflict, "stopped")
		pending := guests.PendingChanges{Editor: n.Editor, Creator: n.Creator, Power: n.Power}
		_, err := pending.ChangeOrDefer(t.Context(), "web", []byte(change), false)
		n.Must(err)
		n.Must(n.Do("web", api.Stop))
		n.Must(n.Set("web", "firmware: uefi", false))
		n.Must(n.Set("web", change, false))
		v := n.Show("web")

		flash, _ := g.Spec().FirmwareDisk()
		content, err := os.ReadFile(g.DiskFile(flash).Path)
		n.Must(err)
		if !vm.HasPlatformKey(content) || !g.Spec().HasTPM() || len(g.Spec().Disks) != 2 || len(v.Pending) > 0 {
			t.Errorf("disks %+v, pending %v, warnings %q", g.Spec().Disks, v.Pending, v.Warnings)
		}
		if kept := n.Logged("disk-removed"); len(kept) != 1 {
			t.Errorf("the former firmware is not kept: %q", kept)
		}
	})
}

func TestDeprecatedMachineTypeRaisesAnAlarm(t *testing.T) {
	agenttest.WithNode(t, func(t *testing.T, n *agenttest.Agent) {
		n.MustCreate(agenttest.Spec("web", specs.ProtectNone))
		n.Hardware.CheckMachineTypes(specs.QEMUCapabilities{Machines: []string{specs.DefaultMachine}})
		n.Hardware.CheckMachineTypes(specs.QEMUCapabilities{DeprecatedMachines: []string{specs.DefaultMachine}})
		if got := n.Logged("machine-type-deprecated"); len(got) != 1 || !strings.Contains(got[0], "web") {
			t.Errorf("%q", got)
		}
	})
}

func TestPromotionCreatesATPMThatTheReplicaNeverHad(t *testing.T) {
	needtest.That(t, vm.CheckUEFIInstalled(true) == nil, "the package ovmf")
	needtest.Programs(t, "swtpm")
	agenttest.WithSite(t, 2, func(t *testing.T, s *agenttest.Site) {
		id := s.A.MustRun(agenttest.LargeSpec("web", specs.ProtectRestart))
		time.Sleep(time.Second)
		s.Must(s.A.Do("web", api.Stop))
		time.Sleep(5 * time.Second)

		s.Stall(records.PurposeDisks)
		s.Must(s.A.Set("web", "{firmware: uefi, secure_boot: true, tpm: true}", false))
		time.Sleep(time.Second)
		s.Inject(agenttest.PowerCut, "a")
		time.Sleep(10 * time.Second)
		s.Must(errorOf(s.B.Power.Promote(t.Context(), "web", true)))
		time.Sleep(time.Second) // the takeover of a stopped guest may end after the reply

		g := s.B.Guests.Get(id)
		if len(g.Spec().Disks) != 2 {
			t.Fatalf("the partner knows of the disks %+v", g.Spec().Disks)
		}
		for _, d := range g.Spec().Disks {
			info, err := os.Stat(g.DiskFile(d).Path)
			if err != nil || info.Size() == 0 {
				t.Errorf("disk %s is missing or empty: %v", d.Name, err)
			}
		}
		if warnings := s.B.Logged("disks-set-back"); len(warnings) != 2 {
			t.Errorf("got the warnings %q, want one for each disk", warnings)
		}
	})
}
