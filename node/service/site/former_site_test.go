package site_test

import (
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"vmctl/node/api"
	"vmctl/node/cli/clitest"
	"vmctl/node/records"
	"vmctl/node/service/agenttest"
	"vmctl/vm/specs"
)

// equip gives a site a pager, a threshold, a token and a backup target, all by way of host a. It returns the target's directory.
func equip(s *agenttest.Site, p pager) (dir string) {
	dir = s.T.TempDir()
	s.A.Config.Thresholds.HostCPU = new(70.0)
	setNotify(s.A, p.config())
	clitest.MustRun(s.A, "vmctl console token clinic-token --role admin")
	clitest.MustRun(s.A, "vmctl backup target add clinic-nas dir:"+dir)
	settle()
	return dir
}

// wantSettings checks whether a host has the token and the backup target of equip.
func wantSettings(host *agenttest.Agent, want bool) {
	host.T.Helper()
	for _, command := range []string{"vmctl console ls", "vmctl backup target ls"} {
		if listed := clitest.MustRun(host, command); strings.Contains(listed, "clinic-") != want {
			host.T.Errorf("on %s, `%s` prints:\n%s", host.Node, command, listed)
		}
	}
}

func wantNothingOfTheSite(host *agenttest.Agent) {
	host.T.Helper()
	wantTargets(host)
	wantSettings(host, false)
	if host.Settings.Thresholds().HostCPU != nil {
		host.T.Errorf("%s has the former site's threshold", host.Node)
	}
}

func TestNextSiteGetsNothingOfTheFormer(t *testing.T) {
	for _, way := range []string{"init", "join"} {
		t.Run(way, func(t *testing.T) {
			agenttest.WithSite(t, 2, func(t *testing.T, s *agenttest.Site) {
				p := newPager(t)
				dir := equip(s, p)
				wantOutput(t, clitest.Run(s.B, "vmctl cluster leave"), "another cluster", "backup-target/clinic-nas", "clinic-token", "no longer notifies")
				wantTargets(s.B)
				wantSettings(s.B, true) // its guests depend on them
				clitest.MustRun(s.B, "vmctl backup target add own dir:"+t.TempDir())
				s.B.Restart()

				other := s.AddHost("x")
				var said string
				if way == "init" {
					said = clitest.Run(s.B, "vmctl cluster init next").Output()
					join(other, s.B)
				} else {
					clitest.MustRun(other, "vmctl cluster init next")
					said = clitest.Run(s.B, "vmctl cluster join --token "+clitest.Run(other, "vmctl cluster token").Stdout).Output()
					settle()
				}
				if !strings.Contains(said, "backup-target/clinic-nas") || !strings.Contains(said, "clinic-token") {
					t.Errorf("the command says: %s", said)
				}
				wantNothingOfTheSite(s.B)
				wantNothingOfTheSite(other)
				if listed := clitest.MustRun(other, "vmctl backup target ls"); !strings.Contains(listed, "own") {
					t.Errorf("the host's own target is lost:\n%s", listed)
				}

				if clitest.Run(other, "vmctl backup target add former dir:"+dir).ExitCode == 0 {
					t.Error("the next site has the former one's backup key")
				}
				clitest.MustRun(s.B, "vmctl backup target add former dir:"+dir) // it may have the last copy of the key
			})
		})
	}
}

func TestRemovedHostKeepsNothingOfTheSite(t *testing.T) {
	agenttest.WithSite(t, 3, func(t *testing.T, s *agenttest.Site) {
		dir := equip(s, newPager(t))
		clitest.MustRun(s.C, "vmctl node maintenance on")
		clitest.MustRun(s.A, "vmctl cluster remove c")
		settle() // it leaves by itself

		wantNothingOfTheSite(s.C)
		wantOutput(t, clitest.Run(s.C, "vmctl events"), "discarded", "account/clinic-token", "backup-target/clinic-nas")
		if clitest.Run(s.C, "vmctl backup target add former dir:"+dir).ExitCode == 0 {
			t.Error("the removed host has the site's backup key")
		}
		wantSettings(s.B, true)
	})
}

func TestRemovedHostKeepsAKeyThatNoOtherHostHas(t *testing.T) {
	agenttest.WithSite(t, 2, func(t *testing.T, s *agenttest.Site) {
		shared, own := equip(s, newPager(t)), t.TempDir()
		s.Inject(agenttest.PowerCut, "a")
		settle()
		clitest.MustRun(s.B, "vmctl backup target add usb dir:"+own)
		s.Inject(agenttest.PowerCut, "b")
		s.Start("a")
		settle()
		clitest.MustRun(s.A, "vmctl cluster remove b --confirm-off")

		s.Start("b")
		time.Sleep(time.Minute)
		clitest.Run(s.B, "vmctl cluster leave") // unless it has left by itself
		wantSettings(s.B, false)
		clitest.MustRun(s.B, "vmctl backup target add usb dir:"+own)
		if clitest.Run(s.B, "vmctl backup target add former dir:"+shared).ExitCode == 0 {
			t.Error("the removed host has a backup key that the site still has")
		}
	})
}

func TestNextSiteLosesNoKeyThatAUserHasChosen(t *testing.T) {
	agenttest.WithSite(t, 2, func(t *testing.T, s *agenttest.Site) {
		dir, keyFile := t.TempDir(), filepath.Join(t.TempDir(), "key")
		s.Must(os.WriteFile(keyFile, []byte("a passphrase that the user has chosen\n"), 0o600))
		clitest.MustRun(s.A, "vmctl backup target add nas dir:"+dir+" --key-file "+keyFile)
		settle()

		clitest.MustRun(s.B, "vmctl cluster leave")
		clitest.MustRun(s.B, "vmctl cluster init next")
		clitest.MustRun(s.B, "vmctl backup target add former dir:"+dir)
	})
}

func TestTokenOfASecondSiteStaysWithItsSite(t *testing.T) {
	wantToken := func(host *agenttest.Agent, want bool) {
		host.T.Helper()
		status, err := host.DR().Status(host.T.Context())
		host.Must(err)
		if (len(status.Sites) > 0) != want {
			host.T.Errorf("%s has the sites %+v", host.Node, status.Sites)
		}
	}

	agenttest.WithSite(t, 2, func(t *testing.T, s *agenttest.Site) {
		s.AddSecondSite()
		s.A.MustCreate(agenttest.Spec("db", specs.ProtectNone))
		clitest.MustRun(s.A, "vmctl dr enable db")
		settle()

		wantOutput(t, clitest.Run(s.A, "vmctl cluster leave"), "dr-site/hq")
		wantToken(s.A, true)
		wantOutput(t, clitest.Run(s.A, "vmctl cluster init next"), "dr-site/hq")
		wantToken(s.A, false)

		// The other site could have promoted the guest, and can no longer be asked.
		s.A.Restart()
		wantOutput(t, clitest.Run(s.A, "vmctl vm start db"), "site hq has not confirmed")
	})
}

// waysToNextSite take a host into another cluster.
var waysToNextSite = map[string]func(*agenttest.Site, *agenttest.Agent){
	"init": func(_ *agenttest.Site, host *agenttest.Agent) { clitest.MustRun(host, "vmctl cluster init next") },
	"join": func(s *agenttest.Site, host *agenttest.Agent) {
		other := s.AddHost("x")
		clitest.MustRun(other, "vmctl cluster init next")
		join(host, other)
	},
}

// holdAtSecondSite moves the guest "db" to the second site, and stops it there.
func holdAtSecondSite(s *agenttest.Site) (hq *agenttest.Agent) {
	s.AddSecondSite()
	s.A.MustRun(agenttest.Spec("db", specs.ProtectNone))
	clitest.MustRun(s.A, "vmctl dr enable db")
	time.Sleep(time.Minute)
	clitest.MustRun(s.A, "vmctl dr move db --to hq")
	time.Sleep(20 * time.Second)
	s.Must(s.Second.Do("db", api.Kill))
	return s.Second
}

func TestRemovedNamesakeOfASiteFreesNoGuest(t *testing.T) {
	for way, meet := range map[string]func(hq, other *agenttest.Agent){
		"it joins": func(hq, other *agenttest.Agent) {
			clitest.MustRun(other, "vmctl cluster init next")
			join(hq, other)
		},
		"it leaves and joins": func(hq, other *agenttest.Agent) {
			clitest.MustRun(hq, "vmctl cluster init former")
			clitest.MustRun(hq, "vmctl cluster leave")
			clitest.MustRun(other, "vmctl cluster init next")
			join(hq, other)
		},
		"the other joins": func(hq, other *agenttest.Agent) {
			clitest.MustRun(hq, "vmctl cluster init next")
			join(other, hq)
		},
	} {
		t.Run(way, func(t *testing.T) {
			agenttest.WithSite(t, 2, func(t *testing.T, s *agenttest.Site) {
				hq, other := holdAtSecondSite(s), s.AddHost("x")
				clitest.MustRun(other, "vmctl dr accept "+agenttest.HomeSite)
				clitest.MustRun(other, "vmctl dr site rm "+agenttest.HomeSite)
				s.Inject(agenttest.PowerCut, "a")
				s.Inject(agenttest.PowerCut, "b")

				meet(hq, other)
				hq.Restart()
				time.Sleep(time.Minute)
				wantOutput(t, clitest.Run(hq, "vmctl vm start db"), "has not confirmed")

				clitest.MustRun(hq, "vmctl dr site rm "+agenttest.HomeSite)
				time.Sleep(time.Minute)
				clitest.Run(hq, "vmctl vm start db") // it may have started by itself
				if state := hq.Show("db").State; state != "running" {
					t.Errorf("the guest is %s", state)
				}
			})
		})
	}
}

func TestGuestFromAnotherSiteStillAsksInTheNextCluster(t *testing.T) {
	for way, enter := range waysToNextSite {
		t.Run(way, func(t *testing.T) {
			agenttest.WithSite(t, 2, func(t *testing.T, s *agenttest.Site) {
				hq := holdAtSecondSite(s)
				clitest.MustRun(hq, "vmctl cluster init former")
				clitest.MustRun(hq, "vmctl cluster leave")
				enter(s, hq)
				hq.Restart()
				time.Sleep(time.Minute)

				// The other site has lost its token, and may have promoted the guest.
				wantOutput(t, clitest.Run(hq, "vmctl vm start db"), "has not confirmed")
				source, err := hq.DR().Accept(t.Context(), agenttest.HomeSite, api.DRAcceptOptions{})
				if err != nil || source.Token == "" {
					t.Errorf("the site is accepted again without a new token: %v", err)
				}
			})
		})
	}
}

func TestBackupsStaySuspectInTheNextCluster(t *testing.T) {
	for way, enter := range waysToNextSite {
		t.Run(way, func(t *testing.T) {
			agenttest.WithSite(t, 2, func(t *testing.T, s *agenttest.Site) {
				id, found := s.A.MustCreate(agenttest.Spec("db", specs.ProtectNone)), time.Now()
				s.Must(records.AddReplicaDoubt(s.A.DB, id, records.ReplicaDoubt{Until: found}))

				clitest.MustRun(s.A, "vmctl cluster leave")
				enter(s, s.A)
				doubts, err := records.ReplicaDoubtsOf(s.A.DB, id)
				if err != nil || !doubts.Cover(found) {
					t.Errorf("the doubts are %v: %v", doubts, err)
				}
			})
		})
	}
}
