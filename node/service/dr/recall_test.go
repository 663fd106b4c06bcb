package dr

import (
	"encoding/json"
	"io"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"vmctl/node/api"
	"vmctl/node/offsite"
	"vmctl/node/records"
	"vmctl/node/service/agenttest"
	"vmctl/node/service/guests"
	"vmctl/snapshot"
	"vmctl/snapshot/repository"
	"vmctl/store/releasetest"
	"vmctl/vm/specs"
)

// withEmptyDatabase returns a node that has nothing but copies of the given directories.
func withEmptyDatabase(t *testing.T, id string, dirs map[string]string) shop {
	n := agenttest.New(t)
	for name, from := range dirs {
		n.Must(os.CopyFS(filepath.Join(n.StateDir, name), os.DirFS(from)))
	}

	return shop{Agent: n, dr: serviceOf(n), id: id}
}

func (s shop) loseDatabase(keptDir string) shop {
	return withEmptyDatabase(s.T, s.id, map[string]string{keptDir: filepath.Join(s.StateDir, keptDir)})
}

func (s shop) registerTill() (warnings []string) {
	v, err := guests.NewRegistrar(s.Base, s.DB, s.Hardware, s.Capacity, s.Topology, s.Viewer).Register(s.T.Context(), "till", api.RegisterOptions{})
	s.Must(err)
	return v.Warnings
}

func (s shop) acceptLeeds(o api.DRAcceptOptions) api.DRSource {
	source, err := s.dr.Accept(s.T.Context(), "leeds", o)
	s.Must(err)
	return source
}

// promoteTill goes as far as the commit point.
func (s shop) promoteTill(site string) offsite.Claim {
	points, err := s.dr.Points(s.T.Context(), "till", site)
	if err != nil || len(points) == 0 {
		s.T.Fatalf("the points are %v: %v", points, err)
	}
	list, release, err := s.dr.candidates(s.T.Context(), site, []string{"till"}, "")
	s.Must(err)
	release()
	s.Must(s.dr.storeRecalled(list[0].standing))

	s.dr.removeStalePoints(s.T.Context())
	claim, _, err := s.dr.workerOf(list[0].id).claimByForce(s.T.Context(), time.Now(), api.DRPromoteOptions{}, offsite.Mapping{})
	s.Must(err)
	return claim
}

func TestRegisteredGuestDoesNotRunTwice(t *testing.T) {
	for name, c := range map[string]struct {
		prepare func(shop)
		refusal string
	}{
		"moved": {func(s shop) { s.claim(2, offsite.Released, true) }, "would run twice"},
		"held": {func(s shop) {
			s.claim(1, offsite.Held, true)
			s.Must(s.dr.enable(s.id, "till", records.DRGuest{RPO: time.Minute, StartsIfUnreachable: true}))
		}, "has not confirmed"},
		"held by hq": {func(s shop) {
			s.Must(s.dr.claims.setEnabled(s.id, nil))
			s.holdForLeeds(time.Minute)
		}, "has not confirmed"},
		"damaged": {func(s shop) {
			s.Must(os.WriteFile(filepath.Join(guestDir(s.dr.StateDir, s.id), claimFileName), []byte("rot"), 0o600))
		}, "has not confirmed"},
	} {
		t.Run(name, func(t *testing.T) {
			withShop(t, func(t *testing.T, s shop) {
				c.prepare(s)
				s = s.loseDatabase("guests")
				if len(s.registerTill()) == 0 {
					t.Error("the registration does not mention the other site")
				}
				s.WantRefusal(s.dr.Confirm(t.Context(), s.id), api.Unsafe, c.refusal)

				_ = s.dr.ConfirmNotPromoted(t.Context(), "till")
				err := s.dr.Confirm(t.Context(), s.id)
				if (err != nil) != (name == "moved") {
					t.Errorf("on the user's word, the start ends with %v", err)
				}
			})
		})
	}
}

func TestRegisteredGuestWithoutASiteStarts(t *testing.T) {
	withShop(t, func(_ *testing.T, s shop) {
		s = s.loseDatabase("guests")
		s.registerTill()
		s.Must(s.dr.Confirm(s.T.Context(), s.id))
	})
}

func TestGuestThatOnlyTheOtherSiteRemembersAsks(t *testing.T) {
	withShop(t, func(_ *testing.T, s shop) {
		id := s.MustCreate(agenttest.Spec("restored", specs.ProtectNone))
		s.Must(s.dr.doubts.markListed("away", offsite.Listing{Guests: map[string]string{id: "db"}}))
		s.WantRefusal(s.Do("restored", api.Start), api.Unsafe, "has not confirmed")
	})
}

func TestOlderDatabaseLearnsFromTheDisks(t *testing.T) {
	withShop(t, func(_ *testing.T, s shop) {
		s.claim(1, offsite.Held, true)
		s.claim(2, offsite.Released, true)
		s.Must(s.dr.claims.table.Set(s.id+"/a/1", nil))
		s.dr.keepSidecars()
		s.WantRefusal(s.Do("till", api.Start), api.Unsafe, "would run twice")
	})
}

func TestTakeoverSparesUnregisteredDisks(t *testing.T) {
	withShop(t, func(t *testing.T, s shop) {
		s = s.loseDatabase("guests")
		st, err := s.dr.claims.standingOf(s.id)
		s.Must(err)
		s.WantRefusal(s.dr.checkPromotable(candidate{standing: st}, api.DRPromoteOptions{}), api.Unsafe, "vm register")
		s.WantRefusal(s.dr.workerOf(s.id).takeOver(t.Context(), st), api.Unsafe, "vm register")
	})
}

func TestRepositoryIsEnough(t *testing.T) {
	ofRelease := releasetest.V040.Path(t, "hq/dr")
	withShop(t, func(t *testing.T, _ shop) {
		hq := withEmptyDatabase(t, "", map[string]string{"dr": ofRelease})
		hq.acceptLeeds(api.DRAcceptOptions{KeepDays: 400, Networks: map[string]string{"br0": "br17"}})
		st, err := hq.dr.find("till", "")
		hq.Must(err)
		learned, _, err := st.claim.Learn(offsite.Tenure{Generation: st.claim.Tenure.Generation, Holder: "shop"}, offsite.Acceptor)
		if err != nil || learned.Tenure.Holder != "shop" {
			t.Errorf("a shop that returns leads to the claim %+v: %v", learned, err)
		}
		promoted := hq.promoteTill("")

		hq = hq.loseDatabase("dr")
		source := hq.acceptLeeds(api.DRAcceptOptions{})
		if source.KeepDays != 400 || source.Networks["br0"] != "br17" {
			t.Errorf("the settings are %+v", source)
		}
		st, err = hq.dr.find("till", "")
		if err != nil || !st.claim.Tenure.Is(promoted.Tenure) {
			t.Errorf("the promotion is forgotten: %+v, %v", st.claim, err)
		}
	})
}

func TestDamagedSidecarsLeaveThePoints(t *testing.T) {
	ofRelease := releasetest.V040.Path(t, "hq/dr")
	withShop(t, func(t *testing.T, _ shop) {
		hq := withEmptyDatabase(t, "", map[string]string{"dr": ofRelease})
		hq.acceptLeeds(api.DRAcceptOptions{})
		hq.dr.keepSidecars()
		st, err := hq.dr.find("till", "")
		hq.Must(err)
		for _, name := range []string{sourceFileName, claimFilePrefix + st.id} {
			hq.Must(os.Truncate(filepath.Join(hq.dr.inboxes.repositoryDir("leeds"), name), 40))
		}

		hq = hq.loseDatabase("dr")
		hq.acceptLeeds(api.DRAcceptOptions{})
		hq.promoteTill("")
	})
}

func TestShopPromotesWithoutDatabaseOrOtherSite(t *testing.T) {
	withShop(t, func(t *testing.T, s shop) {
		s = withEmptyDatabase(t, s.id, nil)
		store, err := s.dr.Snapshots.Local.Open(t.Context())
		s.Must(err)
		_, err = store.PutPatched(t.Context(), snapshot.PatchRequest{
			NextEdit: func(int) (repository.Edit, error) { return repository.Edit{}, io.EOF },
			Describe: func(bool) ([]byte, string, error) {
				point := snapshot.Record{ID: "LASTPOINT", VM: s.id, Name: "point", Time: time.Now(), Spec: specs.Spec{Name: "till"}, RecoveryPoint: true}
				record, err := json.Marshal(point)
				return record, `{"sequence":1,"generation":2}`, err
			},
		})
		s.Must(err)

		_, err = s.dr.Points(t.Context(), "till", "")
		s.WantRefusal(err, api.NotFound, "from which site")
		_, err = s.dr.Promote(t.Context(), "till", "typo", api.DRPromoteOptions{}, func(api.DRProgress) {})
		s.WantRefusal(err, api.Unsafe, "--confirm-site-off")
		if claim := s.promoteTill("hq"); claim.Tenure.Generation != 3 {
			t.Errorf("the shop claims %+v", claim.Tenure)
		}

		var said string
		for event, err := range s.Status.Events(t.Context(), api.EventFilter{}) {
			s.Must(err)
			said += event.Message
		}
		if !strings.Contains(said, "RPO of 5m") {
			t.Errorf("no event mentions the default RPO: %s", said)
		}
	})
}
