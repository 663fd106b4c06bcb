package site_test

import (
	"os"
	"testing"
	"time"

	"vmctl/node/cli/clitest"
	"vmctl/node/service/agenttest"
	"vmctl/vm/cloudinit"
	"vmctl/vm/specs"
)

func TestPlaceholdersAreNotRegistered(t *testing.T) {
	for _, name := range []string{"known guest", "unknown guest"} {
		t.Run(name, func(t *testing.T) {
			agenttest.WithSite(t, 2, func(t *testing.T, s *agenttest.Site) {
				encrypt(s.A)
				spec := agenttest.Spec("db", specs.ProtectNone)
				spec.CloudInit = &cloudinit.CloudInit{User: "clerk", Password: "secret-password"}
				id := s.A.MustCreate(spec)
				time.Sleep(time.Minute)
				s.Inject(agenttest.PowerCut, "a")
				settle()
				clitest.MustRun(s.B, "vmctl cluster remove a --confirm-off")

				s.Must(os.MkdirAll(s.B.Layout(id).State, 0o700)) // for the files that the user has rescued
				time.Sleep(time.Minute)
				if name == "unknown guest" {
					rescued := t.TempDir()
					s.Must(os.CopyFS(rescued, os.DirFS(s.B.Layout(id).State)))
					clitest.MustRun(s.B, "vmctl cluster leave")
					settle()
					s.Must(os.RemoveAll(s.B.Layout(id).State))
					s.Must(os.CopyFS(s.B.Layout(id).State, os.DirFS(rescued)))
				}

				wantOutput(t, clitest.Run(s.B, "vmctl vm register db --confirm-peer-off"), "lacks the kernel arguments")
				if g := s.B.Guests.Get(id); g != nil && !g.State().Record().LacksSecrets {
					t.Errorf("the guest would boot with the password %q", g.Spec().CloudInit.Password)
				}
			})
		})
	}
}
