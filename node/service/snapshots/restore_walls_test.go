package snapshots_test

import (
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"vmctl/node/api"
	"vmctl/node/cli/clitest"
	"vmctl/node/records"
	"vmctl/node/service/agenttest"
)

// wantWalls checks the networks and the inbound rules of a guest.
func wantWalls(n *agenttest.Agent, name, want string) {
	n.T.Helper()
	spec := n.Guests.Get(n.Show(name).UUID).Spec()
	var networks []string
	for _, nic := range spec.NICs {
		networks = append(networks, nic.Type+":"+nic.Bridge)
	}
	if got := fmt.Sprint(networks, spec.AllowIn); got != want {
		n.T.Errorf("%s has %s, want %s", name, got, want)
	}
}

// withWalledGuest runs test with the guest db, which has lost its NAT and got rules since its snapshot first.
func withWalledGuest(t *testing.T, test func(*testing.T, *agenttest.Site)) {
	agenttest.WithSite(t, 2, func(t *testing.T, s *agenttest.Site) {
		clitest.MustRun(s.A, "vmctl vm create db --memory 64M --protection none --nic user --nic bridge=a --nic bridge=b --start")
		clitest.MustRun(s.A, "vmctl snapshot create db first")
		s.Must(s.A.Do("db", api.Kill))
		clitest.MustRun(s.A, "vmctl vm nic rm db 0")
		clitest.MustRun(s.A, "vmctl vm nic set db 0 bridge=ward")
		clitest.MustRun(s.A, "vmctl vm set db --allow-in tcp:22,nic=1")
		test(t, s)
	})
}

func TestRestoreLeavesARemovedNICOut(t *testing.T) {
	withWalledGuest(t, func(t *testing.T, s *agenttest.Site) {
		_, err := s.A.Client.RestoreSnapshot(t.Context(), "db", "first", api.RestoreOptions{}, agenttest.IgnoreProgress)
		s.A.WantRefusal(err, api.Unsafe, "--no-memory")

		clitest.MustRun(s.A, "vmctl snapshot restore db first --no-memory")
		wantWalls(s.A, "db", "[bridge:ward bridge:b] [tcp:22,nic=1]")
	})
}

func TestForcedRestoreOfNATKeepsTheOtherRules(t *testing.T) {
	withWalledGuest(t, func(t *testing.T, s *agenttest.Site) {
		clitest.MustRun(s.A, "vmctl snapshot restore db first --force")
		wantWalls(s.A, "db", "[user: bridge:ward bridge:b] [tcp:22,nic=2 any,nic=0]")
	})
}

func TestCloneOfASnapshotHasThePresentWalls(t *testing.T) {
	withWalledGuest(t, func(t *testing.T, s *agenttest.Site) {
		clitest.MustRun(s.A, "vmctl snapshot clone db first copy")
		wantWalls(s.A, "copy", "[bridge:ward bridge:b] [tcp:22,nic=1]")

		_, err := s.A.Client.CloneSnapshot(t.Context(), "db", "first", api.CloneOptions{Name: "twin", Memory: true}, agenttest.IgnoreProgress)
		s.A.WantRefusal(err, api.Unsafe, "--memory")
	})
}

func TestNewGuestCannotTakeAVirtualIP(t *testing.T) {
	agenttest.WithSite(t, 2, func(t *testing.T, s *agenttest.Site) {
		clitest.MustRun(s.A, "vmctl vm create web --memory 64M --protection none --nic bridge=br0 --ip 10.0.0.5/24")
		shop := api.LoadBalancedService{Name: "shop", Address: "10.0.0.80/24", Bridge: "br0"}
		s.Must(records.NewSharedSettings[api.LoadBalancedService](s.A.DB, records.KindService, func() {}).Set(shop.Name, &shop))

		for _, command := range []string{"vm create db --memory 64M --protection none --nic bridge=br0", "vm clone web copy"} {
			err := clitest.Run(s.A, "vmctl "+command+" --ip 10.0.0.80/24").Err()
			if !strings.Contains(fmt.Sprint(err), "would block it") {
				t.Errorf("%s: %v", command, err)
			}
		}
		clitest.MustRun(s.A, "vmctl vm create db --memory 64M --protection none --nic bridge=br0,vlan=20 --ip 10.0.0.80/24")
	})
}

func TestCloneOfASnapshotHasThePresentKeys(t *testing.T) {
	keyFile := func(letter string) string {
		path := filepath.Join(t.TempDir(), "key.pub")
		err := os.WriteFile(path, []byte("ssh-ed25519 AAAAC3NzaC1lZDI1NTE5AAAAI"+strings.Repeat(letter, 43)), 0o600)
		if err != nil {
			t.Fatal(err)
		}
		return path
	}
	stolen, fresh := keyFile("A"), keyFile("B")

	agenttest.WithSite(t, 2, func(t *testing.T, s *agenttest.Site) {
		clitest.MustRun(s.A, "vmctl vm create db --memory 64M --protection none --user admin --ssh-key "+stolen)
		clitest.MustRun(s.A, "vmctl snapshot create db first")
		clitest.MustRun(s.A, "vmctl vm set db --ssh-key "+fresh)
		clitest.MustRun(s.A, "vmctl snapshot clone db first copy")

		keys := s.A.Guests.Get(s.A.Show("copy").UUID).Spec().CloudInit.SSHKeys
		if len(keys) != 1 || !strings.HasSuffix(keys[0], "B") {
			t.Errorf("the clone has the keys %q", keys)
		}
	})
}

// withRenumberedGuest runs test with the stopped guest web, which had 10.0.0.5 on br0 in its snapshot first.
func withRenumberedGuest(t *testing.T, change string, test func(*testing.T, *agenttest.Site)) {
	agenttest.WithSite(t, 2, func(t *testing.T, s *agenttest.Site) {
		clitest.MustRun(s.A, "vmctl vm create web --memory 64M --protection none --nic bridge=br0 --ip 10.0.0.5/24 --start")
		clitest.MustRun(s.A, "vmctl snapshot create web first")
		s.Must(s.A.Do("web", api.Kill))
		clitest.MustRun(s.A, "vmctl vm set web "+change)
		test(t, s)
	})
}

func addressesOf(n *agenttest.Agent, name string) string {
	return strings.Join(n.Guests.Get(n.Show(name).UUID).Spec().CloudInit.IP, " ")
}

func TestMemoryDoesNotBringAFormerAddressToAnotherVLAN(t *testing.T) {
	for _, nics := range []string{"--nic bridge=br0,vlan=66", "--nic bridge=br0,vlan=66 --nic bridge=br1"} {
		withRenumberedGuest(t, nics+" --ip 10.66.0.5/24", func(t *testing.T, s *agenttest.Site) {
			_, err := s.A.Client.RestoreSnapshot(t.Context(), "web", "first", api.RestoreOptions{}, agenttest.IgnoreProgress)
			s.A.WantRefusal(err, api.Unsafe, "--no-memory")

			clitest.MustRun(s.A, "vmctl snapshot restore web first --no-memory")
			if got := addressesOf(s.A, "web"); got != "10.66.0.5/24" {
				t.Errorf("the guest has the addresses %q", got)
			}
		})
	}
}

func TestResumedAddressIsCheckedAndNamed(t *testing.T) {
	withRenumberedGuest(t, "--ip 10.0.0.6/24", func(t *testing.T, s *agenttest.Site) {
		clitest.MustRun(s.A, "vmctl vm create heir --memory 64M --protection none --nic bridge=br0 --ip 10.0.0.5/24")
		_, err := s.A.Client.RestoreSnapshot(t.Context(), "web", "first", api.RestoreOptions{}, agenttest.IgnoreProgress)
		s.A.WantRefusal(err, api.Unsafe, "heir")

		clitest.MustRun(s.A, "vmctl vm set heir --ip 10.0.0.7/24")
		work, err := s.A.Client.RestoreSnapshot(t.Context(), "web", "first", api.RestoreOptions{}, agenttest.IgnoreProgress)
		s.Must(err)
		if addressesOf(s.A, "web") != "10.0.0.5/24" || !strings.Contains(fmt.Sprint(work.Warnings), "becomes 10.0.0.5/24") {
			t.Errorf("the guest has the addresses %q, and the restore says %q", addressesOf(s.A, "web"), work.Warnings)
		}
	})
}

func TestResumingOnAnotherVLANIsAnnounced(t *testing.T) {
	withRenumberedGuest(t, "--nic bridge=br0,vlan=66", func(t *testing.T, s *agenttest.Site) {
		work, err := s.A.Client.RestoreSnapshot(t.Context(), "web", "first", api.RestoreOptions{}, agenttest.IgnoreProgress)
		s.Must(err)
		if !work.Resumed || !strings.Contains(fmt.Sprint(work.Warnings), "nic 0 stays on its present network") {
			t.Errorf("got %+v", work)
		}
	})
}

func TestCloneOfASnapshotWarnsOfTheAddressesInside(t *testing.T) {
	withWalledGuest(t, func(t *testing.T, s *agenttest.Site) {
		work, err := s.A.Client.CloneSnapshot(t.Context(), "db", "first", api.CloneOptions{Name: "copy"}, agenttest.IgnoreProgress)
		s.Must(err)
		if !strings.Contains(strings.Join(work.Warnings, "\n"), "any static address inside copy are those of db") {
			t.Errorf("the warnings are %q", work.Warnings)
		}
	})
}
