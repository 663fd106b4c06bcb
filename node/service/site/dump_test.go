package site_test

import (
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/pquerna/otp/totp"

	"vmctl/node/api"
	"vmctl/node/cli/clitest"
	"vmctl/node/events"
	"vmctl/node/metrics"
	"vmctl/node/service/agenttest"
	"vmctl/vm/specs"
)

// applyText applies documents from a file in dir.
func applyText(host *agenttest.Agent, dir, text string) clitest.Result {
	path := filepath.Join(dir, "site.yaml")
	host.Must(os.WriteFile(path, []byte(text), 0o600))
	return clitest.Run(host, "vmctl apply -f "+path)
}

func wantOutput(t *testing.T, result clitest.Result, wanted ...string) {
	t.Helper()
	for _, want := range wanted {
		if !strings.Contains(result.Output(), want) {
			t.Errorf("want %q in:\n%s", want, result.Output())
		}
	}
}

func TestDumpRebuildsTheSettings(t *testing.T) {
	const webhook = "http://127.0.0.1:1/hooks/secret-path"
	dir, p := t.TempDir(), newPager(t)
	var dumped string
	agenttest.WithSite(t, 2, func(t *testing.T, s *agenttest.Site) {
		s.B.Config.Thresholds = metrics.Thresholds{
			HostCPU: new(70.5), DiskLatency: new(time.Duration), Guests: []metrics.GuestThresholds{{VM: "db", CheckpointAge: new(time.Minute)}},
		}
		setNotify(s.B, events.NotifyConfig{{Exec: string(p), Least: "alarm", Timeout: time.Minute}, {Webhook: webhook, Least: "alarm"}})
		for _, command := range []string{"ha mode bias --bias b", "console token ci --role admin --expire 90d", "dr accept shop --limit 10G"} {
			clitest.MustRun(s.A, "vmctl "+command)
		}
		_, err := s.A.Client.SetLease(t.Context(), 4)
		s.Must(err)
		_, err = api.LoadClient{Client: s.A.Client}.Balance(t.Context(), new(true))
		s.Must(err)
		_, err = api.AccessClient{Client: s.A.Client}.SetAccount(t.Context(), api.Account{Name: "anna", User: true, Role: api.Operate, Secret: "secret-password"})
		s.Must(err)
		settle()

		dumped = clitest.Run(s.A, "vmctl apply --dump").Stdout
		if strings.Contains(dumped, "secret-") {
			t.Errorf("the dump has a secret:\n%s", dumped)
		}
		for _, host := range s.Agents {
			if said := applyText(host, dir, dumped).Output(); strings.TrimSpace(said) != "nothing to change" {
				t.Errorf("on %s, the dump does this:\n%s", host.Node, said)
			}
		}
		wantOutput(t, applyText(s.A, dir, "{kind: monitoring, thresholds: {host-cpu: 50}}"), "nothing to change", "overrides")
	})

	agenttest.WithSite(t, 2, func(t *testing.T, s *agenttest.Site) {
		wantOutput(t, applyText(s.A, dir, dumped), "nothing was changed", "give its whole URL", "add password_file", "add token_file")
		wantOutput(t, applyText(s.A, dir, "{kind: monitoring, thresholds: {host-cpus: 50}}"), "nothing was changed", "host-cpus")

		s.Must(os.WriteFile(filepath.Join(dir, "password"), []byte("another-password\n"), 0o600))
		completed := strings.NewReplacer(
			"http://127.0.0.1:1"+api.WithheldPath, webhook, "name: anna\n", "name: anna\npassword_file: password\n",
			"name: ci\n", "name: ci\ntoken_file: ci.token\n", "name: shop\n", "name: shop\ntoken_file: shop.token\n",
		).Replace(dumped)
		if result := applyText(s.A, dir, completed); result.ExitCode != 0 || strings.Contains(result.Output(), "secret-path") {
			t.Fatalf("the command exits with %d: %s", result.ExitCode, result.Output())
		}
		settle()

		if again := clitest.Run(s.B, "vmctl apply --dump").Stdout; again != dumped {
			t.Errorf("the new site is\n%s\nwant\n%s", again, dumped)
		}
		wantOutput(t, applyText(s.B, dir, completed), "nothing to change")
		for _, name := range []string{"ci.token", "shop.token"} {
			if token, _ := os.ReadFile(filepath.Join(dir, name)); !strings.HasPrefix(string(token), "vmctl") {
				t.Errorf("%s holds %q", name, token)
			}
		}
		if targets := s.B.Settings.Notify(); len(targets) != 2 || targets[1].Webhook != webhook {
			t.Errorf("b notifies %+v", targets)
		}

		clitest.MustRun(s.A, "vmctl console rm anna")
		applyText(s.A, dir, "{kind: monitoring, state: absent}\n--- {kind: token, name: ci, state: absent}\n--- {kind: dr-source, name: shop, state: absent}")
		settle()
		wantTargets(s.B)
		if rest := clitest.Run(s.B, "vmctl apply --dump").Stdout; strings.Count(rest, "kind:") != 1 {
			t.Errorf("the site still has:\n%s", rest)
		}
	})
}

func TestThresholdsFollowARename(t *testing.T) {
	agenttest.WithSite(t, 2, func(t *testing.T, s *agenttest.Site) {
		s.B.Config.Thresholds.Guests = []metrics.GuestThresholds{{VM: "db", CheckpointAge: new(time.Hour)}}
		s.B.Restart()
		s.A.MustCreate(agenttest.Spec("first", specs.ProtectNone))
		for _, names := range []string{"first db", "db records", "records archive"} {
			clitest.MustRun(s.A, "vmctl vm rename "+names)
			settle()
		}

		s.A.Restart()
		settle()
		for _, host := range s.Agents {
			if age := host.Settings.Thresholds().MaxCheckpointAge("archive", time.Second); age != time.Hour {
				t.Errorf("on %s, the threshold is %v", host.Node, age)
			}
		}
	})
}

func TestDumpRebuildsConsolesAndWitness(t *testing.T) {
	dir := t.TempDir()
	var dumped string
	agenttest.WithSite(t, 2, func(t *testing.T, s *agenttest.Site) {
		clitest.MustRun(s.A, "vmctl console enable --listen a:8443")
		clitest.MustRun(s.B, "vmctl console disable")
		settle()

		dump := clitest.Run(s.A, "vmctl apply --dump")
		dumped = dump.Stdout
		wantOutput(t, dump, "kind: console", "listen: a:8443", "kind: witness", "address: w:7441")
		for _, host := range s.Agents {
			wantOutput(t, applyText(host, dir, dumped), "nothing to change")
		}
		wantOutput(t, applyText(s.A, dir, "{kind: console, node: x}"), "nothing was changed", `no node is named "x"`)
		wantOutput(t, applyText(s.A, dir, "{kind: witness, address: w}\n--- {kind: cluster, mode: bias, bias: a}"), "nothing was changed", "witness")
	})

	agenttest.WithSiteWithoutWitness(t, 2, func(t *testing.T, s *agenttest.Site) {
		wantOutput(t, applyText(s.A, dir, dumped), "nothing was changed", "add token_file")

		token := s.StartWitness(agenttest.WitnessHost).Token()
		s.Must(os.WriteFile(filepath.Join(dir, "witness.token"), []byte(token+"\n"), 0o600))
		completed := strings.Replace(dumped, "kind: witness\n", "kind: witness\ntoken_file: witness.token\n", 1)
		if result := applyText(s.A, dir, completed); result.ExitCode != 0 {
			t.Fatalf("the command exits with %d: %s", result.ExitCode, result.Output())
		}
		settle()

		if again := clitest.Run(s.B, "vmctl apply --dump").Stdout; again != dumped {
			t.Errorf("the new site is\n%s\nwant\n%s", again, dumped)
		}
		wantOutput(t, applyText(s.B, dir, completed), "nothing to change")

		applyText(s.A, dir, "{kind: witness, state: absent}\n--- {kind: console, node: a, state: absent}")
		settle()
		if rest := clitest.Run(s.B, "vmctl apply --dump").Stdout; strings.Count(rest, "kind:") != 1 {
			t.Errorf("the site still has:\n%s", rest)
		}
	})
}

func TestDumpSaysWhoHadASecondFactor(t *testing.T) {
	const seed = "JBSWY3DPEHPK3PXPJBSWY3DPEHPK3PXP"
	agenttest.WithNode(t, func(t *testing.T, n *agenttest.Agent) {
		code, err := totp.GenerateCode(seed, time.Now())
		n.Must(err)
		anna := api.Account{Name: "anna", User: true, Role: api.Look, Secret: "secret-password", ChangeTOTP: &api.TOTPChange{Secret: seed, Code: code}}
		_, err = api.AccessClient{Client: n.Client}.SetAccount(t.Context(), anna)
		n.Must(err)

		dumped := clitest.Run(n, "vmctl apply --dump").Stdout
		if !strings.Contains(dumped, "totp: true") || strings.Contains(dumped, seed) {
			t.Errorf("the dump is:\n%s", dumped)
		}
		if said := applyText(n, t.TempDir(), dumped).Output(); strings.TrimSpace(said) != "nothing to change" {
			t.Errorf("the dump does this:\n%s", said)
		}

		anna.ChangeTOTP = &api.TOTPChange{Remove: true}
		_, err = api.AccessClient{Client: n.Client}.SetAccount(t.Context(), anna)
		n.Must(err)
		wantOutput(t, applyText(n, t.TempDir(), dumped), "`vmctl console user anna --totp`")
	})
}
