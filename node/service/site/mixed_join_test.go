package site_test

import (
	"strings"
	"testing"
	"time"

	"vmctl/node/cli/clitest"
	"vmctl/node/service/agenttest"
)

const targetName = "secret-target"

func joinCommand(member *agenttest.Agent) string {
	token, err := member.Client.NewToken(member.T.Context())
	member.Must(err)
	return "vmctl cluster join " + member.Addr() + " --token " + token.Token
}

// replaceB returns a new host for node b, which has not joined yet.
func replaceB(s *agenttest.Site) *agenttest.Agent {
	clitest.MustRun(s.A, "vmctl backup target add "+targetName+" dir:"+s.T.TempDir())
	s.Inject(agenttest.PowerCut, "b")
	settle()
	clitest.MustRun(s.A, "vmctl cluster remove b --confirm-off")
	return s.ReplaceHost("b")
}

func TestJoinThatMixesHostsNeedsConsent(t *testing.T) {
	for name, encrypted := range map[string]func(s *agenttest.Site) []*agenttest.Agent{
		"unencrypted host": func(s *agenttest.Site) []*agenttest.Agent { return []*agenttest.Agent{s.A} },
		"unencrypted site": func(s *agenttest.Site) []*agenttest.Agent { return []*agenttest.Agent{s.B} },
	} {
		t.Run(name, func(t *testing.T) {
			withSites(t, func(t *testing.T, s *agenttest.Site) {
				newcomer := replaceB(s)
				encrypt(encrypted(s)...)
				command := joinCommand(s.A)

				wantConsentAsked(newcomer, command)
				settle()
				wantOnDrive(newcomer, false, targetName)
				if newcomer.Peers.Members.Identity() != nil {
					t.Fatal("the host has the cluster's keys")
				}

				clitest.MustRun(newcomer, command+" --allow-unencrypted") // with the same token
				settle()
				wantOnDrive(newcomer, true, targetName)
			})
		})
	}
}

func TestEncryptedHostJoinsOtherEncryptedHosts(t *testing.T) {
	withSites(t, func(t *testing.T, s *agenttest.Site) { // the third host stays unencrypted
		newcomer := replaceB(s)
		encrypt(s.A, newcomer)
		clitest.MustRun(newcomer, joinCommand(s.A))
	})
}

func TestUnencryptedMemberAdmitsNoFurtherOne(t *testing.T) {
	agenttest.WithSite(t, 3, func(t *testing.T, s *agenttest.Site) {
		encrypt(s.C)
		wantConsentAsked(s.AddHost("d"), joinCommand(s.A))
	})
}

func TestHostWithoutValidTokenLearnsNothingOfEncryption(t *testing.T) {
	withSites(t, func(t *testing.T, s *agenttest.Site) {
		newcomer := replaceB(s)
		command := joinCommand(s.A)
		encrypt(s.A)
		time.Sleep(61 * time.Minute)

		said := clitest.Run(newcomer, command).Output()
		if !strings.Contains(said, "token") || strings.Contains(said, "encrypted") {
			t.Errorf("the refusal is: %s", said)
		}
	})
}
