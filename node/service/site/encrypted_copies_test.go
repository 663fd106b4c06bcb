package site_test

import (
	"slices"
	"strings"
	"testing"
	"time"

	"vmctl/node/api"
	"vmctl/node/cli/clitest"
	"vmctl/node/service/agenttest"
	"vmctl/vm/specs"
)

func backUp(s *agenttest.Site) {
	clitest.MustRun(s.A, "vmctl backup target add nas dir:"+s.T.TempDir())
	clitest.MustRun(s.A, "vmctl backup run db")
	settle()
}

func TestBackupStaysOffUnencryptedHosts(t *testing.T) {
	agenttest.WithSite(t, 2, func(t *testing.T, s *agenttest.Site) {
		encrypt(s.A)
		createWithSecrets(s, specs.ProtectNone, rootDisk)
		backUp(s)
		clitest.MustRun(s.A, "vmctl backup restore db --as copy")
		clitest.MustRun(s.A, "vmctl vm rm db --force")
		time.Sleep(time.Minute)

		for _, command := range []string{"restore db", "restore db --as other", "restore db --instant", "test db"} {
			wantConsentAsked(s.B, "vmctl backup "+command+" --force")
		}
		wantOnDrive(s.B, false, secrets...)

		clitest.MustRun(s.B, "vmctl backup restore db --allow-unencrypted")
		wantBootsWithSecrets(s.B, s.B.Show("db").UUID)
		clitest.MustRun(s.B, "vmctl backup restore db") // this host has it now
	})
}

func TestBackupStaysOutOfUnencryptedPools(t *testing.T) {
	agenttest.WithSite(t, 2, func(t *testing.T, s *agenttest.Site) {
		addDrives(s)
		s.B.SetEncrypted(s.B.StateDir)
		encrypt(s.A)
		createWithData(s, specs.ProtectNone)
		backUp(s)
		clitest.MustRun(s.A, "vmctl snapshot create db first")
		clitest.MustRun(s.A, "vmctl vm rm db --force")
		time.Sleep(time.Minute)

		wantConsentAsked(s.B, "vmctl snapshot clone db first copy")
		wantConsentAsked(s.B, "vmctl backup restore db")
		encrypt(s.B)
		time.Sleep(time.Minute)
		clitest.MustRun(s.B, "vmctl backup restore db")
	})
}

func TestBackupFromBeforeTheEncryptionFollowsItsGuest(t *testing.T) {
	agenttest.WithSite(t, 2, func(t *testing.T, s *agenttest.Site) {
		createWithData(s, specs.ProtectNone)
		backUp(s)
		encrypt(s.A)
		time.Sleep(time.Minute)

		wantConsentAsked(s.B, "vmctl backup restore db --as copy")
		clitest.MustRun(s.A, "vmctl vm set db --allow-unencrypted")
		settle()
		clitest.MustRun(s.B, "vmctl backup restore db --as copy")
	})
}

func TestSnapshotIsNotClonedToAnUnencryptedHost(t *testing.T) {
	agenttest.WithSite(t, 2, func(t *testing.T, s *agenttest.Site) {
		encrypt(s.A)
		createWithSecrets(s, specs.ProtectNone, rootDisk)
		clitest.MustRun(s.A, "vmctl snapshot create db first")
		wantConsentAsked(s.A, "vmctl vm clone db copy --node b")
		clitest.MustRun(s.A, "vmctl vm rm db --force")
		time.Sleep(time.Minute)

		wantConsentAsked(s.B, "vmctl snapshot clone db first copy")
		wantOnDrive(s.B, false, secrets...)
		clitest.MustRun(s.B, "vmctl snapshot clone db first copy --allow-unencrypted")
	})
}

func wantPoints(s *agenttest.Site, want bool) {
	s.T.Helper()
	time.Sleep(time.Minute)
	points, _ := s.Second.DR().Points(s.T.Context(), "db") // the guest may be unknown there
	if (len(points) > 0) != want {
		s.T.Errorf("the second site has %d points; want some: %v", len(points), want)
	}
}

func TestSecondSiteMustBeEncrypted(t *testing.T) {
	for name, remedy := range map[string]func(*agenttest.Site){
		"consent":    func(s *agenttest.Site) { clitest.MustRun(s.A, "vmctl vm set db --allow-unencrypted") },
		"encryption": func(s *agenttest.Site) { encrypt(s.Second) },
	} {
		t.Run(name, func(t *testing.T) {
			agenttest.WithSite(t, 2, func(t *testing.T, s *agenttest.Site) {
				s.AddSecondSite()
				encrypt(s.Agents...)
				createWithData(s, specs.ProtectNone)
				wantConsentAsked(s.A, "vmctl dr enable db")
				wantPoints(s, false)

				remedy(s)
				time.Sleep(time.Minute)
				clitest.MustRun(s.A, "vmctl dr enable db")
				wantPoints(s, true)
			})
		})
	}
}

func TestUnencryptedSecondSiteGetsPointsOnlyWhileItHasSome(t *testing.T) {
	agenttest.WithSite(t, 2, func(t *testing.T, s *agenttest.Site) {
		s.AddSecondSite()
		createWithData(s, specs.ProtectNone)
		clitest.MustRun(s.A, "vmctl dr enable db")
		wantPoints(s, true)
		encrypt(s.Agents...)
		time.Sleep(2 * time.Minute)
		if status := clitest.Run(s.A, "vmctl dr status").Output(); strings.Contains(status, "--allow-unencrypted") {
			t.Errorf("a replication that had begun has ended:\n%s", status)
		}

		s.Inject(agenttest.PowerCut, "a")
		s.Inject(agenttest.PowerCut, "b")
		time.Sleep(time.Minute)
		clitest.MustRun(s.Second, "vmctl dr disable db --delete-points")
		s.Start("a")
		s.Start("b")
		wantPoints(s, false)
		wantOutput(t, clitest.Run(s.A, "vmctl dr status"), "--allow-unencrypted")
	})
}

func TestUnencryptedSecondSiteWithPointsRaisesAnAlarm(t *testing.T) {
	for name, remedy := range map[string]func(*agenttest.Site){
		"consent":    func(s *agenttest.Site) { clitest.Follow(s.A, alarmText(s.A, "dr-unencrypted"), "--allow-unencrypted") },
		"encryption": func(s *agenttest.Site) { encrypt(s.Second) },
	} {
		t.Run(name, func(t *testing.T) {
			agenttest.WithSite(t, 2, func(t *testing.T, s *agenttest.Site) {
				s.AddSecondSite()
				createWithData(s, specs.ProtectNone)
				clitest.MustRun(s.A, "vmctl dr enable db --rpo 1m")
				wantPoints(s, true)
				encrypt(s.Agents...)
				time.Sleep(2 * time.Minute)
				if alarms := s.A.ActiveAlarmKinds(); !slices.Contains(alarms, "db/dr-unencrypted") {
					t.Fatalf("the alarms are %q", alarms)
				}

				remedy(s)
				time.Sleep(2 * time.Minute)
				if alarms := s.A.ActiveAlarmKinds(); slices.Contains(alarms, "db/dr-unencrypted") {
					t.Errorf("the alarms are %q", alarms)
				}
			})
		})
	}
}

func TestEncryptedPointsStayOutOfUnencryptedPools(t *testing.T) {
	agenttest.WithSite(t, 2, func(t *testing.T, s *agenttest.Site) {
		s.AddSecondSite()
		hq, plain := s.Second, t.TempDir()
		hq.SetUnencrypted(plain)
		encrypt(s.A, s.B, hq)
		createWithData(s, specs.ProtectNone)
		clitest.MustRun(s.A, "vmctl dr enable db")
		wantPoints(s, true)

		clitest.MustRun(hq, "vmctl pool add plain dir:"+plain+" --force")
		clitest.MustRun(hq, "vmctl dr accept "+agenttest.HomeSite+" --map-pool local=plain")
		time.Sleep(2 * time.Minute)
		wantOutput(t, clitest.Run(s.A, "vmctl dr status"), "not known to be encrypted")
		wantConsentAsked(s.A, "vmctl dr move db --to hq")
		wantConsentAsked(hq, "vmctl dr test db --force")
		wantConsentAsked(hq, "vmctl dr promote db --confirm-site-off --force")

		s.Inject(agenttest.PowerCut, "a")
		s.Inject(agenttest.PowerCut, "b")
		time.Sleep(time.Minute)
		clitest.Run(hq, "vmctl dr promote db --confirm-site-off --allow-unencrypted") // these hosts have no qemu-img to finish it
		status, err := hq.DR().Status(t.Context())
		if err != nil || status.Guests[0].State != api.DRTakingOver {
			t.Errorf("the guests are %+v: %v", status.Guests, err)
		}
	})
}

func TestPointsAreNotOnTheDriveOfLocal(t *testing.T) {
	agenttest.WithSite(t, 2, func(t *testing.T, s *agenttest.Site) {
		s.AddSecondSite()
		createWithData(s, specs.ProtectNone)
		encryptLocal(s.A)
		encryptLocal(s.Second)
		wantConsentAsked(s.A, "vmctl dr enable db")
	})
}

func TestRefusedMoveToASecondSiteNamesItsRemedy(t *testing.T) {
	agenttest.WithSite(t, 2, func(t *testing.T, s *agenttest.Site) {
		s.AddSecondSite()
		encrypt(s.A, s.B, s.Second)
		s.A.MustCreate(agenttest.Spec("db", specs.ProtectNone))
		clitest.MustRun(s.A, "vmctl dr enable db")
		wantPoints(s, true)
		exposeLocal(s.Second)

		const move = "vmctl dr move db --to hq"
		clitest.Follow(s.A, clitest.Run(s.A, move).Output(), "--allow-unencrypted")
		clitest.MustRun(s.A, move)
	})
}
