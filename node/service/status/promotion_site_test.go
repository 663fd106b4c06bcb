package status_test

import (
	"strings"
	"testing"
	"time"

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
