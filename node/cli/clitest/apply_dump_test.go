package clitest_test

import (
	"encoding/json"
	"os"
	"path/filepath"
	"regexp"
	"strings"
	"testing"
	"time"

	"vmctl/node/api"
	"vmctl/node/apply"
	"vmctl/node/cli/clitest"
	_ "vmctl/node/nodetest"
	"vmctl/node/service/agenttest"
	"vmctl/vm/specs"
)

// shop has settings for which a new guest's default differs from what a stored spec means by omission.
const shop = `
{kind: pool, name: fast, on: {a: "dir:ROOT/a", b: "dir:ROOT/b"}}
--- {kind: backup-target, name: nas, url: "dir:ROOT/nas", limit: 1G, key_file: ROOT/key}
--- {kind: backup-schedule, target: nas, schedule: monthly, keep: {daily: 7}}
--- {kind: backup-schedule, target: nas, vm: db, schedule: "Mon 02:00", quiesce: false}
--- {kind: dr, vm: db, to: SECOND, rpo: 10m, rate: 10M}
--- {name: db, state: running, memory: 64M, guest_agent: false, protection: {level: resume, durable: false}, description: "a\n---\nb", labels: {v: "1.10"}}
--- {name: pos, memory: 64M, protection: {level: ft}, virtio: modern, cdroms: [{}], nics: [{type: user, host_access: true}]}
--- {name: win, memory: 128M, os: windows, template: true, locked: true, protection: {level: none}, disks: [{size: 1M}]}
---
name: web
memory: 64M
hotplug: false
generation_id: false
protection: {level: none}
recovery: {home: b, after: [db]}
disks: [{size: 2M, pool: fast}, {size: 1M}]
nics: [{type: user}]
cloud_init: {user: clerk, password: hunter2}
`

func writeText(t *testing.T, path, text string) string {
	t.Helper()
	err := os.WriteFile(path, []byte(text), 0o600)
	if err != nil {
		t.Fatal(err)
	}
	return path
}

// newRoot returns a directory with the storage of a site.
func newRoot(t *testing.T) string {
	root := t.TempDir()
	for _, name := range []string{"a", "b", "nas"} {
		err := os.Mkdir(filepath.Join(root, name), 0o755)
		if err != nil {
			t.Fatal(err)
		}
	}
	writeText(t, root+"/key", strings.Repeat("k", 32))
	return root
}

func expectOutput(t *testing.T, n *agenttest.Agent, command string, wanted ...string) {
	t.Helper()
	got := clitest.Run(n, command).Output()
	for _, want := range wanted {
		if !strings.Contains(got, want) {
			t.Errorf("%s: want %q in:\n%s", command, want, got)
		}
	}
}

func TestDumpRebuildsASite(t *testing.T) {
	oldRoot, root := newRoot(t), newRoot(t)
	var dumped string
	stored := map[string]specs.Spec{}
	specOf := func(n *agenttest.Agent, name string) specs.Spec {
		g, err := n.Guests.Lookup(name)
		n.Must(err)
		return g.Spec()
	}

	agenttest.WithSite(t, 2, func(t *testing.T, s *agenttest.Site) {
		s.AddSecondSite()
		text := strings.NewReplacer("ROOT", oldRoot, "SECOND", agenttest.SecondSite).Replace(shop)
		clitest.MustRun(s.A, "vmctl apply --force -f "+writeText(t, oldRoot+"/shop.yaml", text))
		time.Sleep(3 * time.Second)
		for _, name := range []string{"db", "pos", "web", "win"} {
			stored[name] = specOf(s.A, name)
		}

		expectOutput(t, s.A, "vmctl apply --dump "+oldRoot+"/dump", "12 files written", "guest-web.yaml: cloud_init.password", "witness-settings.yaml: token_file")
		expectOutput(t, s.A, "vmctl apply --dump "+oldRoot+"/dump", "name a new or empty directory")
		expectOutput(t, s.A, "vmctl apply -f "+oldRoot+"/dump", "nothing to change")
		dumped = clitest.Run(s.B, "vmctl apply --dump").Stdout
		var asJSON apply.Dump
		s.Must(json.Unmarshal([]byte(clitest.Run(s.A, "vmctl --output json apply --dump").Stdout), &asJSON))
		if len(asJSON.Files) != 12 || strings.Contains(dumped, "$6$") || strings.Contains(dumped, "kkkk") {
			t.Errorf("%d files in JSON, and:\n%s", len(asJSON.Files), dumped)
		}

		expectOutput(t, s.A, "vmctl apply -f "+writeText(t, oldRoot+"/edited.yaml", strings.Replace(dumped, "clerk", "boss", 1)), "update guest web")
		if got := specOf(s.B, "web").CloudInit; got.User != "boss" || got.Password != stored["web"].CloudInit.Password {
			t.Errorf("after an edit: %+v", got)
		}

		clitest.MustRun(s.A, "vmctl vm set db --memory 128M --pending")
		pending := writeText(t, oldRoot+"/pending.yaml", clitest.Run(s.A, "vmctl apply --dump").Stdout)
		expectOutput(t, s.A, "vmctl apply --pending -f "+pending, "nothing to change")
		clitest.MustRun(s.A, "vmctl apply -f "+pending)
		if len(s.A.Show("db").Pending) == 0 {
			t.Error("the dump has cancelled a pending change")
		}

		s.Inject(agenttest.PowerCut, "b")
		time.Sleep(20 * time.Second)
		expectOutput(t, s.A, "vmctl apply --dump", "name: web", "cloud_init.password")
	})

	agenttest.WithSite(t, 2, func(t *testing.T, s *agenttest.Site) {
		s.AddSecondSite()
		second, err := s.A.DR().Status(t.Context())
		s.Must(err)
		source, err := s.Second.DR().Accept(t.Context(), agenttest.HomeSite, api.DRAcceptOptions{NewToken: true})
		s.Must(err)
		s.Must(s.A.DR().RemoveSite(t.Context(), agenttest.SecondSite))
		writeText(t, root+"/token", source.Token)
		dumped = regexp.MustCompile(`sha256//[\w+/=]+`).ReplaceAllLiteralString(dumped, second.Sites[0].Pins[0]) // this test's second site is new too
		dumped = strings.ReplaceAll(dumped, oldRoot, root)
		expectOutput(t, s.A, "vmctl apply --force -f "+writeText(t, root+"/site.yaml", dumped), "nothing was changed", "add key_file", "add cloud_init.password")

		completed := strings.NewReplacer("kind: dr-site\n", "kind: dr-site\ntoken_file: token\n",
			"name: nas\n", "name: nas\nkey_file: key\n", "user: clerk\n", "user: clerk\n  password: "+stored["web"].CloudInit.Password+"\n").Replace(dumped)
		clitest.MustRun(s.A, "vmctl apply --force -f "+writeText(t, root+"/site.yaml", completed))
		time.Sleep(3 * time.Second)
		for name, old := range stored {
			if differences := specs.Differences(old, specOf(s.A, name)); len(differences) > 0 {
				t.Errorf("%s differs: %+v", name, differences)
			}
		}
		if again := clitest.Run(s.A, "vmctl apply --dump").Stdout; again != dumped {
			t.Errorf("the new site is\n%s\nwant\n%s", again, dumped)
		}
	})
}
