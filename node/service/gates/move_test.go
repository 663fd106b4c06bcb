package gates_test

import (
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"vmctl/node/cli/clitest"
	"vmctl/node/records"
	"vmctl/node/replication/undo"
	"vmctl/node/service/agenttest"
	"vmctl/store/durable"
	"vmctl/vm/specs"
)

// movingGuest is the UUID of the guest web, which host a owns.
type movingGuest string

// withObstacle runs a guest that could continue on host b, and then puts something in its way.
func withObstacle(obstruct func(s *agenttest.Site, id string)) func(*agenttest.Site) movingGuest {
	return func(s *agenttest.Site) movingGuest {
		id := s.A.MustRun(agenttest.Spec("web", specs.ProtectResume))
		time.Sleep(5 * time.Second)
		obstruct(s, id)
		time.Sleep(15 * time.Second)
		return movingGuest(id)
	}
}

func wantOwner(owner string) func(*agenttest.Site, movingGuest, error) {
	return func(s *agenttest.Site, id movingGuest, outcome error) {
		got := s.B.Guests.Get(string(id)).OwnerName()
		if got != owner {
			s.T.Errorf("host %s owns the guest, want %s; the outcome is %v", got, owner, outcome)
		}
	}
}

// keepOnlyCopy gives host b diverged blocks with acknowledged writes, of which it cannot make an image.
func keepOnlyCopy(s *agenttest.Site, id string) {
	g := s.B.Guests.Get(id)
	dir := filepath.Join(g.Layout.State, "kept-epoch-1")
	s.Must(os.Mkdir(dir, 0o700))
	s.Must(undo.CreateDivergedBlockLog(durable.FileSystem{}, filepath.Join(dir, "disk0.diverged"), 4096))
	s.Must(g.UpdateLocalState(func(p *records.LocalState) { p.Retained = &records.DivergedBlockLog{Epoch: 1, Resynced: true} }))
}

func afterChange(change string, take func(*agenttest.Site, movingGuest) error) func(*agenttest.Site, movingGuest) error {
	return func(s *agenttest.Site, id movingGuest) error {
		s.Must(s.A.Set("web", change, true))
		time.Sleep(15 * time.Second)
		return take(s, id)
	}
}

func TestMovingAGuest(t *testing.T) {
	const (
		migration = "node/service/migration."
		mechanism = "it carries out a move for a caller that is listed"
		failover  = "the guest cannot continue here, so it is a failover, and the promotion makes diverged disks whole"
	)
	drain := typeOnA[movingGuest]("vmctl node maintenance on")
	awaitFailback := func(*agenttest.Site, movingGuest) error {
		time.Sleep(90 * time.Second)
		return nil
	}

	gate[movingGuest]{
		primitives: []string{
			"node/guest:ha.Switchover", "node/guest:requestSwitchover", "Switchover.SwitchOver", "SwitchOverWithProgress", "SwitchOverBeforePowerOff",
			"Switchover.SwitchOverPostCopy", "TransferStoppedGuest", "admitMove", "admitSwitchover", "node/service/migration:switchOver",
		},
		guards: []guard[movingGuest]{
			{name: "no obstacle", arrange: withObstacle(func(*agenttest.Site, string) {}), judge: wantOwner("b")},
			{
				name:    "missing host label",
				arrange: withObstacle(func(s *agenttest.Site, _ string) { s.Must(s.A.Set("web", "recovery: {host_labels: [gpu=yes]}", true)) }),
				judge:   wantOwner("a"),
				except:  map[string]string{"migrate --force": "the operator overrides it", "host shutdown": "the guest would fail over anyway"},
			},
			{
				name:    "destination in maintenance",
				arrange: withObstacle(func(s *agenttest.Site, _ string) { clitest.MustRun(s.B, "vmctl node maintenance on") }),
				judge:   wantOwner("a"),
			},
			{name: "only copy of some writes", arrange: withObstacle(keepOnlyCopy), judge: wantOwner("a")},
		},
		ways: []way[movingGuest]{
			{
				name:    "migrate, as balancing and upgrades do",
				callers: []string{migration + "migrationJob.Check", migration + "migrationJob.SwitchOver"},
				take:    typeOnA[movingGuest]("vmctl migrate web"),
			},
			{name: "migrate --force", take: typeOnA[movingGuest]("vmctl migrate web --force")},
			{name: "drain", callers: []string{migration + "Drainer.evacuateGuest"}, take: drain},
			{name: "drain with a copy", callers: []string{migration + "Drainer.prepareColdSwitchover"}, take: afterChange("protection: {level: restart}", drain)},
			{name: "drain of a stopped guest", callers: []string{migration + "Drainer.transferStopped"}, take: func(s *agenttest.Site, id movingGuest) error {
				clitest.MustRun(s.A, "vmctl vm stop web")
				return drain(s, id)
			}},
			{name: "host shutdown", callers: []string{migration + "Drainer.switchOverInTurn"}, take: typeOnA[movingGuest]("vmctl node shutdown")},
			{
				name:    "failback",
				callers: []string{migration + "Migrator.MigrateHome"},
				take:    afterChange("recovery: {home: b, failback: when-synced}", awaitFailback),
			},
			{
				name:    "crash policy",
				callers: []string{"node/guest.exitHandler.resumeOnPartner", migration + "Drainer.AdmitResumeOnPartner"},
				take: afterChange("restart: {on_crash: resume}", func(s *agenttest.Site, id movingGuest) error {
					s.A.QEMU.Crash(string(id))
					time.Sleep(30 * time.Second)
					return nil
				}),
			},
		},
		exempt: map[string]string{
			migration + "Migrator.admitSwitchover": "it is the gate",
			migration + "Migrator.switchOver":      "it calls the gate first",

			migration + "migrationJob.SwitchOverPostCopy": "the migration has passed the gate in migrationJob.Check",
			migration + "migrationJob.TransferStopped":    "the migration has passed the gate in migrationJob.Check",

			"node/guest.Switchover.SwitchOver":                 mechanism,
			"node/guest.Switchover.SwitchOverPostCopy":         mechanism,
			"node/guest.Switchover.TransferOwnership":          mechanism,
			"node/guest.Switchover.requestSwitchover":          mechanism,
			"node/guest.Switchover.requestSwitchoverPatiently": mechanism,

			"node/guest.diskFailover.failOverForDisk":           failover,
			"node/guest.diskFailover.failOverForSpace":          failover,
			"node/guest.sharedStorage.failOverForSharedStorage": failover,
		},
	}.run(t)
}

// TestMovingAGuestToAnotherSite has no guard for host labels, which describe the hosts of one site, nor for the destination's
// diverged disks, which go with the former guest there.
func TestMovingAGuestToAnotherSite(t *testing.T) {
	obstacle := func(name, says string, obstruct func(hq *agenttest.Agent)) guard[struct{}] {
		arrange := func(s *agenttest.Site) struct{} {
			spec := agenttest.Spec("web", specs.ProtectNone)
			spec.NICs = []specs.NIC{{Type: specs.NICBridge, Bridge: "br0"}}
			s.A.Peers.SetOffer(offerWithMTU(9000))
			runWithSecondSite(s, spec)
			obstruct(s.Second)
			return struct{}{}
		}
		return guard[struct{}]{name: name, arrange: arrange, judge: func(s *agenttest.Site, _ struct{}, outcome error) {
			hasStayed := len(s.A.QEMU.Executing()) == 1
			if hasStayed != (says != "") || !strings.Contains(fmt.Sprint(outcome), says) {
				s.T.Errorf("the guest has stayed: %t; got %v, want %q", hasStayed, outcome, says)
			}
		}}
	}

	gate[struct{}]{
		primitives: []string{"AdmitArrival", "CheckMayLeave", "node/service/dr:commitMove"},
		guards: []guard[struct{}]{
			obstacle("no obstacle", "", func(*agenttest.Agent) {}),
			obstacle("maintenance", "in maintenance", func(hq *agenttest.Agent) { clitest.MustRun(hq, "vmctl node maintenance on") }),
			obstacle("smaller MTU", "MTU of 1500", func(hq *agenttest.Agent) { hq.Peers.SetOffer(offerWithMTU(1500)) }),
		},
		ways: []way[struct{}]{{
			name:    "dr move",
			callers: []string{"node/service/dr.worker.moveToOtherSite", "node/service/dr.worker.prepareMove"},
			take:    typeOnA[struct{}]("vmctl dr move web --to hq"),
		}},
		exempt: map[string]string{"node/service/migration.Migrator.admitMove": "it is the gate within a site"},
	}.run(t)
}

func offerWithMTU(mtu int) specs.Offer {
	return specs.Offer{Links: map[string]specs.Link{"br0": {Path: []specs.Interface{{Name: "br0", MTU: mtu}}}}}
}
