package status_test

import (
	"strings"
	"testing"
	"time"

	"vmctl/node/api"
	"vmctl/node/cli/clitest"
	"vmctl/node/service/agenttest"
	"vmctl/vm/specs"
	"vmctl/vm/vmtest"
)

// The guest runs on a, and has its replica on b. Hosts a, b and c have etcd's members.
func TestPrintedPromotionWorks(t *testing.T) {
	const removes = " --remove-off-hosts"
	for name, c := range map[string]struct {
		hosts    int
		lost     string
		rebuilds bool
		survivor string
		flags    string
	}{
		"without a quorum":              {hosts: 3, lost: "a c", survivor: "b", flags: " --confirm-off c" + removes},
		"after a rebuild":               {hosts: 3, lost: "a c", rebuilds: true, survivor: "b", flags: " --confirm-off c" + removes},
		"on the owner, after a rebuild": {hosts: 3, lost: "b c", rebuilds: true, survivor: "a", flags: " --confirm-off c" + removes},
		"after a rebuild on five hosts": {hosts: 5, lost: "a c d", rebuilds: true, survivor: "b", flags: " --confirm-off c --confirm-off d" + removes},
		"with a quorum":                 {hosts: 5, lost: "a d e", survivor: "b", flags: " --confirm-off d --confirm-off e"},
	} {
		t.Run(name, func(t *testing.T) {
			agenttest.WithSite(t, c.hosts, func(t *testing.T, s *agenttest.Site) {
				time.Sleep(15 * time.Second)
				ids := map[string]string{}
				for _, name := range []string{"db", "web"} {
					spec := agenttest.Spec(name, specs.ProtectResume)
					spec.Protection.ReplicaOn = "b"
					ids[name] = s.A.MustRun(spec)
				}
				time.Sleep(5 * time.Second)

				survivor, lost := s.Agent(c.survivor), strings.Fields(c.lost)
				s.Inject(agenttest.PowerCut, lost...)
				time.Sleep(20 * time.Second)
				if c.rebuilds {
					clitest.MustRun(survivor, "vmctl cluster rebuild --confirm-off "+strings.Join(lost, ","))
					time.Sleep(5 * time.Second)
				}

				refusal := clitest.Run(survivor, "vmctl ha promote web")
				s.Must(clitest.FollowAll(survivor, refusal.Output()))

				status := clitest.MustRun(survivor, "vmctl status")
				for name := range ids {
					command := clitest.Find(status, "ha promote "+name)
					if command != "vmctl ha promote "+name+" --confirm-peer-off"+c.flags {
						t.Fatalf("the command is %q, want the flags %q", command, c.flags)
					}
					clitest.MustRun(survivor, command)
				}
				rebuilds := len(survivor.Logged("cluster-rebuilt"))
				if rebuilds > 1 {
					t.Errorf("etcd was rebuilt %d times", rebuilds)
				}

				time.Sleep(time.Second)
				for _, id := range ids {
					s.WantExecution(id, vmtest.Execution{Host: c.survivor, Boot: 1})
				}
			})
		})
	}
}

// The guest belongs to a, and has its replica on b. No host may print a command that does not work.
func TestAdviceForTheGuestOfALostOwner(t *testing.T) {
	for name, c := range map[string]struct {
		level      string
		runs       bool
		missesStop bool
		lost       string
		hosts      int
		want       string // a part of the only command that changes something
	}{
		"it is stopped":             {level: specs.ProtectRestart, hosts: 3, lost: "a", want: "migrate web"},
		"b has missed the stop":     {level: specs.ProtectRestart, hosts: 3, missesStop: true, lost: "a", want: "ha promote web"},
		"the witness is lost too":   {level: specs.ProtectRestart, hosts: 2, lost: "a w", want: "ha promote web"},
		"its partner is lost too":   {level: specs.ProtectRestart, hosts: 3, lost: "a b"},
		"it should run, and does":   {level: specs.ProtectRestart, hosts: 3, runs: true, lost: "a"},
		"it has no replica to move": {level: specs.ProtectNone, hosts: 3, lost: "a"},
	} {
		t.Run(name, func(t *testing.T) {
			agenttest.WithSite(t, c.hosts, func(t *testing.T, s *agenttest.Site) {
				spec := agenttest.Spec("web", c.level)
				if c.level != specs.ProtectNone {
					spec.Protection.ReplicaOn = "b"
				}
				s.A.MustRun(spec)
				time.Sleep(5 * time.Second)
				if c.missesStop {
					s.CutLink("a", "b")
					time.Sleep(5 * time.Second)
				}
				if !c.runs {
					s.Must(s.A.Do("web", api.Kill))
					time.Sleep(5 * time.Second)
				}
				s.Inject(agenttest.PowerCut, strings.Fields(c.lost)...)
				time.Sleep(25 * time.Second)

				var last *agenttest.Agent
				var status string
				for _, n := range s.Agents {
					if strings.Contains(c.lost, n.Node) {
						continue
					}
					last, status = n, clitest.MustRun(n, "vmctl status")
					for _, command := range []string{"migrate web", "ha promote web"} {
						isPrinted := clitest.Find(status, command) != ""
						if isPrinted != (command == c.want) {
							t.Fatalf("want only %q, but %s prints:\n%s", c.want, n.Node, status)
						}
					}
				}
				if c.want != "" {
					clitest.Follow(last, status, c.want)
					time.Sleep(5 * time.Second)
					v, err := last.Client.VM(t.Context(), "web")
					s.Must(err)
					isSaidToStayStopped := c.want == "migrate web" || strings.Contains(status, "stays stopped")
					if v.Owner == "a" || (v.State == "stopped") != isSaidToStayStopped {
						t.Errorf("the guest is %s on %s", v.State, v.Owner)
					}
				}
			})
		})
	}
}
