package site_test

import (
	"testing"
	"time"

	"vmctl/node/cli/clitest"
	"vmctl/node/service/agenttest"
	"vmctl/vm/specs"
)

func TestSecretsStoredEarlierAreWithheld(t *testing.T) {
	withSites(t, func(t *testing.T, s *agenttest.Site) {
		id := createWithSecrets(s, specs.ProtectNone, rootDisk)
		wantOnDrive(s.B, true, "secret-argument")

		encrypt(s.A) // which is how it looks once a host says so
		time.Sleep(2 * time.Minute)
		if spec := s.B.Guests.Get(id).Spec(); spec.Append != "(withheld)" {
			t.Errorf("b has the kernel arguments %q", spec.Append)
		}
		wantOnDrive(s.B, false, secrets...)
		s.B.Restart()
		time.Sleep(time.Minute)
		wantOnDrive(s.B, false, secrets...)
		wantBootsWithSecrets(s.A, id)
		if alarms := s.B.ActiveAlarmKinds(); len(alarms) > 0 {
			t.Errorf("b has the alarms %q", alarms)
		}

		clitest.MustRun(s.A, "vmctl vm set db --allow-unencrypted")
		clitest.MustRun(s.A, "vmctl migrate db --to b")
		wantBootsWithSecrets(s.B, id)
	})
}

func TestPartnerKeepsSecretsStoredEarlier(t *testing.T) {
	withSites(t, func(t *testing.T, s *agenttest.Site) {
		id := createWithSecrets(s, specs.ProtectRestart)
		s.Must(s.A.Do("db", "start"))
		time.Sleep(time.Minute)
		partner := s.Agent(s.A.Peers.PartnerOf(id))

		encrypt(s.A)
		time.Sleep(2 * time.Minute)
		wantBootsWithSecrets(partner, id)
	})
}

func TestFormerHostOfAGuestKeepsNoSecrets(t *testing.T) {
	for way, leave := range map[string]func(*agenttest.Site){
		"as its owner": func(s *agenttest.Site) {
			createWithSecrets(s, specs.ProtectNone, rootDisk)
			clitest.MustRun(s.A, "vmctl migrate db --to b")
			clitest.MustRun(s.B, "vmctl migrate db --to a")
		},
		"as its partner": func(s *agenttest.Site) {
			createWithSecrets(s, specs.ProtectRestart, rootDisk)
			clitest.MustRun(s.A, "vmctl vm set db --protection none")
		},
	} {
		t.Run(way, func(t *testing.T) {
			withSites(t, func(t *testing.T, s *agenttest.Site) {
				leave(s)
				encrypt(s.A)
				time.Sleep(5 * time.Minute)
				for _, host := range s.Agents[1:] {
					wantOnDrive(host, false, secrets...)
				}
			})
		})
	}
}
