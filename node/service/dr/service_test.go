package dr

import (
	"context"
	"errors"
	"net"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"vmctl/node/api"
	"vmctl/node/cluster"
	"vmctl/node/offsite"
	"vmctl/node/operation"
	"vmctl/node/records"
	"vmctl/node/service/agenttest"
	"vmctl/node/task"
	"vmctl/snapshot"
	"vmctl/vm/specs"
)

// shop is a node that replicates the stopped guest till to the site hq, which has no host that could answer.
type shop struct {
	*agenttest.Agent
	dr *Service
	id string
}

func withShop(t *testing.T, test func(*testing.T, shop)) {
	agenttest.WithNode(t, func(t *testing.T, n *agenttest.Agent) { test(t, newShop(n)) })
}

func serviceOf(n *agenttest.Agent) *Service { return n.Guests.StartGate().(*Service) }

func storeClaim(s *Service, id string, claim offsite.Claim) error {
	lock := s.claims.lock(id)
	defer lock.unlock()
	return lock.store(claim)
}

func newShop(n *agenttest.Agent) shop {
	spec := agenttest.Spec("till", specs.ProtectNone)
	spec.Autostart = true
	s := shop{n, serviceOf(n), n.MustCreate(spec)}
	n.Must(s.dr.sites.Set("hq", &records.DRSite{ID: "shop"}))
	n.Must(s.dr.enable(s.id, "till", records.DRGuest{RPO: time.Minute}))
	return s
}

func (s shop) claim(generation uint64, stage offsite.Stage, wasHeld bool) {
	tenure := offsite.Tenure{Generation: generation, Holder: [2]string{offsite.Acceptor, "shop"}[generation%2]}
	s.Must(storeClaim(s.dr, s.id, offsite.Claim{Tenure: tenure, Stage: stage, Site: "hq", IsOwn: generation%2 == 1, WasHeld: wasHeld}))
}

// hear lets the shop hear a status, on a new session.
func (s shop) hear(theirs offsite.Status) {
	near, far := net.Pipe()
	ours, hq := offsite.NewSession(s.T.Context(), near), offsite.NewSession(s.T.Context(), far)
	defer ours.Close()
	defer hq.Close()
	go func() { _ = hq.SendStatus(theirs) }()
	_, err := ours.AwaitGreeting()
	s.Must(err)
	_, err = s.dr.workerOf(s.id).hear("hq", ours)
	s.Must(err)
}

func TestAutostartSkipsAGuestThatLeaves(t *testing.T) {
	for name, leave := range map[string]func(shop){
		"moved": func(s shop) { s.claim(2, offsite.Released, true) },
		"committed": func(s shop) {
			s.claim(1, offsite.Held, true)
			s.dr.clearances.permit(s.id)
			s.Must(s.Guests.Get(s.id).UpdateOwnedRecord(func(r *records.Guest) {
				r.Operations = append(r.Operations, operation.Record{ID: "move", Kind: operation.MoveSite, Committed: true})
			}))
		},
	} {
		withShop(t, func(t *testing.T, s shop) {
			leave(s)
			s.Must(s.Self.RecordAutostartDone("former boot"))
			defer task.Start(t.Context(), func(ctx context.Context) { s.Power.Autostart(ctx, "this boot") })()
			if synctest.Wait(); s.Guests.Get(s.id).ShouldRun() {
				t.Errorf("%s: the guest starts with its host", name)
			}
		})
	}
}

func TestFormerGuestIsStoppedAtEveryStage(t *testing.T) {
	withShop(t, func(t *testing.T, s shop) {
		s.claim(1, offsite.Held, true)
		s.dr.clearances.permit(s.id)
		s.Must(s.Do("till", api.Start))
		s.claim(2, offsite.Released, true) // by a former owner
		defer task.Start(t.Context(), s.dr.workerOf(s.id).followClaim)()
		if time.Sleep(tick); s.QEMU.Running() != 0 {
			t.Error("the guest runs at both sites")
		}
	})
}

func TestRestoredGuestIsFenced(t *testing.T) {
	withShop(t, func(_ *testing.T, s shop) {
		s.claim(2, offsite.Released, false)
		s.hear(offsite.Status{Tenure: offsite.Tenure{Generation: 2, Holder: offsite.Acceptor}})
		s.WantRefusal(s.Do("till", api.Start), api.Unsafe, "would run twice")
	})
}

func TestStartWaitsForTheOtherSite(t *testing.T) {
	withShop(t, func(t *testing.T, s shop) {
		s.claim(1, offsite.Held, true)
		s.Must(s.dr.sites.Set("hq", nil))
		s.WantRefusal(s.Do("till", api.Start), api.Unsafe, "has not confirmed")
		var info cluster.NodeInfo
		if s.dr.Advertise(&info); len(info.WaitingReplicated) != 1 {
			t.Error("the other nodes do not learn that the guest waits")
		}
		s.dr.clearances.permit(s.id)
		if time.Sleep(5 * tick); s.QEMU.Running() != 1 {
			t.Error("the start was given up")
		}
	})
}

func TestStatusNamesWhatAJoinHasDropped(t *testing.T) {
	withShop(t, func(t *testing.T, s shop) {
		s.claim(1, offsite.Held, true)
		s.Must(s.dr.claims.progress.Set(s.id, nil))
		for command, site := range map[string]*records.DRSite{"dr site add hq": nil, "dr enable till": {ID: "another"}} {
			s.Must(s.dr.sites.Set("hq", site))
			if copies := s.dr.Copies(); len(copies) != 1 || copies[0].State != api.DRLate || !strings.Contains(copies[0].Problem, command) {
				t.Errorf("%+v does not say to run %s", copies, command)
			}
		}
	})
}

func TestClaimsDoNotMultiply(t *testing.T) {
	withShop(t, func(t *testing.T, s shop) {
		for generation := range uint64(20) {
			s.hear(offsite.Status{Tenure: offsite.Tenure{Generation: 2*generation + 2, Holder: offsite.Acceptor}})
		}
		claims, err := s.dr.claims.table.All()
		if s.Must(err); len(claims) != 1 || s.dr.Copies()[0].Generation != 40 {
			t.Errorf("the claims are %v", claims)
		}
	})
}

func TestPromotionRemembersAColdStart(t *testing.T) {
	withShop(t, func(t *testing.T, s shop) {
		s.claim(2, offsite.Released, false)
		began := time.Now()
		time.Sleep(inFlight + tick)
		s.hear(offsite.Status{IsRunning: true})
		s.hear(offsite.Status{}) // another session is behind
		_, _, err := s.dr.workerOf(s.id).claimByForce(t.Context(), began, api.DRPromoteOptions{}, offsite.Mapping{})
		s.WantRefusal(err, api.Unsafe, "runs there")
	})
}

func TestSpecOfTheOtherSiteIsValidated(t *testing.T) {
	withShop(t, func(t *testing.T, s shop) {
		point := snapshot.Snapshot{Record: snapshot.Record{Spec: agenttest.Spec("web", specs.ProtectNone)}}
		point.Spec.Disks = nil
		s.Must(s.dr.checkFit(t.Context(), "promote", true, choices{}, candidate{point: offsite.Point{Snapshot: point}}))
		point.Spec.Machine = "q35,firmware=/etc/hostname"
		s.WantRefusal(s.dr.checkFit(t.Context(), "promote", true, choices{}, candidate{point: offsite.Point{Snapshot: point}}), api.Usage, "machine")
	})
}

func TestLeavingNodeSpeaksOnlyForItsGuests(t *testing.T) {
	agenttest.WithPair(t, func(t *testing.T, n *agenttest.Agent) {
		s := newShop(n)
		s.claim(1, offsite.Held, true)
		s.id = n.AddPeerGuest(agenttest.Spec("db", specs.ProtectNone))
		s.Must(s.dr.enable(s.id, "db", records.DRGuest{RPO: time.Minute}))
		s.claim(2, offsite.Released, true)
		n.Must(n.Membership.Leave(t.Context()))
		if copies := s.dr.Copies(); len(copies) != 1 || copies[0].VM != "till" {
			t.Errorf("the node replicates %+v", copies)
		}
	})
}

func TestDisksAreKeptOnlyUnderALease(t *testing.T) {
	agenttest.WithPair(t, func(t *testing.T, n *agenttest.Agent) {
		s := newShop(n)
		s.id = n.AddPeerGuest(agenttest.Spec("db", specs.ProtectRestart))
		s.claim(2, offsite.Known, true)
		st, err := s.dr.claims.standingOf(s.id)
		s.Must(err)
		if err := s.dr.workerOf(s.id).release(t.Context(), st); !errors.Is(err, errLeaseAwaited) {
			t.Errorf("a node without the lease releases the guest: %v", err)
		}
	})
}

func TestLongPointShowsItsProgress(t *testing.T) {
	withShop(t, func(t *testing.T, s shop) {
		s.claim(1, offsite.Held, true)
		w := s.dr.workerOf(s.id)
		defer task.Start(t.Context(), w.followClaim)()
		shown := func() int64 { synctest.Wait(); return s.dr.Copies()[0].SendingBytes }
		show, hide := w.showActivity()
		show(offsite.Activity{SentBytes: 1})
		early := shown()
		time.Sleep(activityInterval + tick)
		show(offsite.Activity{SentBytes: 2})
		late := shown()
		if hide(); early != 0 || late != 2 || shown() != 0 {
			t.Errorf("the status shows %d, %d and %d bytes", early, late, shown())
		}
	})
}

func TestMoveRefusesDisable(t *testing.T) {
	withShop(t, func(t *testing.T, s shop) {
		s.claim(2, offsite.Released, true)
		s.dr.workerOf(s.id).update(func(now *workerState) { now.request.ID = "failback" })
		s.Must(s.dr.sites.Set("hq", nil))
		s.WantRefusal(s.dr.Disable(t.Context(), "till", "", api.DRDisableOptions{}), api.Conflict, "being moved")
	})
}

func TestDamagedRecordDoesNotStopPrunes(t *testing.T) {
	withShop(t, func(t *testing.T, s shop) {
		dir := filepath.Join(s.StateDir, "points")
		store, err := snapshot.NewLocalStore(dir).Open(t.Context())
		s.Must(errors.Join(err, os.WriteFile(filepath.Join(dir, "snapshots", strings.Repeat("a", 32)), []byte("rot"), 0o600)))
		prune := func() error {
			return s.dr.inboxes.pruneIfDue(t.Context(), "leeds", &inbox{store: store, hasGarbage: true})
		}
		if first, second := prune(), prune(); first == nil || second != nil || len(s.Logged("dr-damaged")) != 1 {
			t.Errorf("the prunes end with %v and %v, and report %q", first, second, s.Logged("dr-damaged"))
		}
	})
}

// confirmAfter tries the gate after the peer has advertised its guests.
func (s shop) confirmAfter(running, waiting []string) error {
	info := s.PeerInfo()
	info.RunningReplicated, info.WaitingReplicated = running, waiting
	s.SetPeerInfo(info)
	all, err := s.dr.claims.standings()
	s.Must(err)
	s.dr.observeRunning(all)
	return s.dr.Confirm(s.T.Context(), s.id)
}

func TestFailoverDoesNotEndTheWaiting(t *testing.T) {
	agenttest.WithPair(t, func(t *testing.T, n *agenttest.Agent) {
		s := newShop(n)
		s.id = n.AddPeerGuest(agenttest.Spec("db", specs.ProtectRestart))
		s.Must(errors.Join(s.dr.enable(s.id, "db", records.DRGuest{RPO: time.Minute}), s.dr.sites.Set("hq", nil)))
		s.claim(1, offsite.Held, true)
		s.Must(s.confirmAfter([]string{s.id}, nil))
		s.Must(s.confirmAfter(nil, nil))
		s.WantRefusal(s.confirmAfter(nil, []string{s.id}), api.Unsafe, "has not confirmed")
	})
}

func TestOwedNoticeRefusesAnotherSite(t *testing.T) {
	withShop(t, func(t *testing.T, s shop) {
		s.claim(2, offsite.Released, true)
		s.Must(errors.Join(s.dr.claims.setOwesNotice(s.id, true), s.dr.claims.setEnabled(s.id, nil), s.dr.claims.progress.Set(s.id, nil)))
		s.Must(s.dr.sites.Set("other", &records.DRSite{ID: "shop"}))
		_, err := s.dr.Enable(t.Context(), "till", api.DREnableOptions{Site: "other"})
		s.WantRefusal(err, api.Unsafe, "site hq has not yet confirmed")
	})
}

func TestFormerDisksRefuseTheDeletionOfPoints(t *testing.T) {
	withShop(t, func(t *testing.T, s shop) {
		s.Must(s.dr.sources.Set("leeds", &records.DRSource{}))
		tenure := offsite.Tenure{Generation: 3, Holder: "shop", HandoverPoint: "LAST"}
		s.Must(storeClaim(s.dr, s.id, offsite.Claim{Tenure: tenure, Stage: offsite.Released, Site: "leeds", WasHeld: true}))
		s.WantRefusal(s.dr.Disable(t.Context(), "till", "", api.DRDisableOptions{DeletePoints: true}), api.Conflict, "vm rm till")
	})
}

func TestEndedReplicationRefusesAPromotion(t *testing.T) {
	withShop(t, func(t *testing.T, s shop) {
		s.claim(2, offsite.Released, true)
		s.Must(s.dr.claims.setEnabled(s.id, nil))
		st, err := s.dr.claims.standingOf(s.id)
		s.Must(err)
		s.WantRefusal(s.dr.checkPromotable(candidate{standing: st}, api.DRPromoteOptions{}), api.Unsafe, "never hear")
	})
}

// holdForLeeds makes this node the accepting site, to which the guest has moved.
func (s shop) holdForLeeds(rpo time.Duration) {
	moved := offsite.Claim{Tenure: offsite.Tenure{Generation: 2, Holder: offsite.Acceptor, HandoverPoint: "LAST"}, Site: "leeds", IsOwn: true}
	s.Must(errors.Join(s.dr.sources.Set("leeds", &records.DRSource{}), s.dr.claims.progress.Set(s.id, &progress{RPO: rpo}), storeClaim(s.dr, s.id, moved.At(offsite.Held))))
}

// TestPartnerMissesTheOtherSitesEnabling has a partner that sends heartbeats, but takes no records.
func TestPartnerMissesTheOtherSitesEnabling(t *testing.T) {
	agenttest.WithPair(t, func(t *testing.T, n *agenttest.Agent) {
		s := newShop(n)
		s.id = n.MustCreate(agenttest.Spec("db", specs.ProtectRestart))
		g := s.Guests.Get(s.id)
		n.Site.Refuse(cluster.ConnPurposeRecordSync)
		s.holdForLeeds(0)
		s.Must(g.EnableFailoverToReplica(t.Context(), n.Core))
		defer task.Start(t.Context(), s.dr.workerOf(s.id).followClaim)()
		if time.Sleep(2 * tick); !g.State().IsReplicaInSyncConfirmed() {
			t.Fatal("the partner is outdated without a reason")
		}
		s.holdForLeeds(time.Minute)
		if time.Sleep(2 * tick); g.State().IsReplicaInSyncConfirmed() {
			t.Error("the partner can take over, and would not ask")
		}
	})
}

func TestFailoverAtTheAcceptingSiteNeedsNoLine(t *testing.T) {
	agenttest.WithPair(t, func(t *testing.T, n *agenttest.Agent) {
		s := newShop(n)
		s.id = n.AddPeerGuest(agenttest.Spec("db", specs.ProtectRestart))
		s.holdForLeeds(time.Minute)
		s.WantRefusal(s.confirmAfter(nil, nil), api.Unsafe, "has not confirmed")
		s.Must(s.confirmAfter([]string{s.id}, nil))
		s.Must(s.confirmAfter(nil, nil))
	})
}

func TestDamageBringsTheScrubForward(t *testing.T) {
	withShop(t, func(t *testing.T, s shop) {
		dir := filepath.Join(s.StateDir, "points")
		store, err := snapshot.NewLocalStore(dir).Open(t.Context())
		box, stamp, last := &inbox{dir: dir, store: store, hasGarbage: true}, filepath.Join(dir, scrubStamp), time.Now().Add(-2*urgentScrubInterval)
		s.Must(errors.Join(err, os.WriteFile(stamp, nil, 0o600), os.Chtimes(stamp, last, last)))
		scrubs := func() bool {
			s.Must(s.dr.inboxes.scrubIfDue(t.Context(), "leeds", box))
			info, err := os.Stat(stamp)
			s.Must(err)
			return info.ModTime().After(last)
		}
		if scrubs() {
			t.Error("an intact repository is read twice in a week")
		}
		s.Must(os.WriteFile(filepath.Join(dir, "snapshots", strings.Repeat("a", 32)), []byte("rot"), 0o600))
		if err := s.dr.inboxes.pruneIfDue(t.Context(), "leeds", box); !scrubs() {
			t.Errorf("no scrub follows a prune that ends with %v", err)
		}
	})
}
func TestUndoneMoveOfAStoppedGuestPermitsNoStart(t *testing.T) {
	withShop(t, func(t *testing.T, s shop) {
		s.claim(1, offsite.Held, true)
		s.Must(s.dr.sites.Set("hq", nil))
		move := operation.As[operation.MoveSiteParams](operation.Record{Kind: operation.MoveSite})
		s.Must(s.dr.workerOf(s.id).finishOwnMove(t.Context(), s.Guests.Get(s.id), move))
		s.WantRefusal(s.Do("till", api.Start), api.Unsafe, "has not confirmed")
	})
}
