package clitest_test

import (
	"slices"
	"strings"
	"testing"
	"time"

	"vmctl/node/cli/clitest"
	_ "vmctl/node/nodetest"
	"vmctl/node/service/agenttest"
	"vmctl/vm/specs"
	"vmctl/vm/vmtest"
)

func TestCommands(t *testing.T) {
	text := "vmctl: it failed\n  See `vmctl ha why web`, or `vmctl vm rename web NEW-NAME`.\n\n" +
		"    vmctl ha promote web --confirm-peer-off\n      web boots. `vmctl ha why web` and `dmesg` say more.\n"
	want := []string{"vmctl ha why web", "vmctl vm rename web NEW-NAME", "vmctl ha promote web --confirm-peer-off"}

	got := clitest.Commands(text)
	if !slices.Equal(got, want) {
		t.Errorf("got %q, want %q", got, want)
	}
	for i, command := range want {
		if clitest.HasPlaceholder(command) != (i == 1) {
			t.Errorf("HasPlaceholder(%q) is wrong", command)
		}
	}
}

func TestFollowPrintedPromotion(t *testing.T) {
	agenttest.WithSite(t, 2, func(t *testing.T, s *agenttest.Site) {
		id := s.A.MustRun(agenttest.Spec("web", specs.ProtectResume))
		time.Sleep(3 * time.Second)
		clitest.MustRun(s.A, "vmctl --node b status --check")
		clitest.MustRun(s.A, "vmctl --help")

		missing := clitest.Run(s.A, "vmctl vm show db")
		if missing.ExitCode != 3 || !strings.Contains(missing.Stderr, "no guest is named") {
			t.Errorf("got %+v", missing)
		}
		s.Must(clitest.FollowAll(s.A, missing.Output()))
		if clitest.FollowAll(s.A, "Run `vmctl vm start db`.") == nil {
			t.Error("advice that fails is not reported")
		}

		s.Inject(agenttest.PowerCut, "a", agenttest.WitnessHost)
		time.Sleep(20 * time.Second)
		clitest.Follow(s.B, clitest.MustRun(s.B, "vmctl status"), "ha promote")
		time.Sleep(3 * time.Second)
		s.WantExecution(id, vmtest.Execution{Host: "b", Boot: 1})
	})
}
