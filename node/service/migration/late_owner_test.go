package migration_test

import (
	"os"
	"testing"
	"time"

	"vmctl/node/service/agenttest"
	"vmctl/vm/specs"
)

// The stand-in for QEMU runs no guest that has disks, so this one is stopped, and a promotion stands for the failover.
func TestOwnerThatStartsLateKeepsOnlyEditedDisks(t *testing.T) {
	for _, hosts := range []int{2, 3} {
		for _, isEdited := range []bool{false, true} {
			agenttest.WithSite(t, hosts, func(t *testing.T, s *agenttest.Site) {
				spec := agenttest.Spec("web", specs.ProtectRestart)
				spec.Disks = []specs.Disk{{Size: specs.MiB, Format: specs.FormatRaw}}
				id := s.A.MustCreate(spec)
				time.Sleep(time.Minute)
				partner := s.Agent(s.A.Peers.PartnerOf(id))
				image := s.A.Show("web").Disks[0].Path

				if isEdited {
					s.Must(os.WriteFile(image, append([]byte("a repair"), make([]byte, specs.MiB-8)...), 0o600))
				}
				s.Inject(agenttest.PowerCut, "a")
				time.Sleep(10 * time.Second)
				_, err := partner.Power.Promote(t.Context(), "web", true)
				s.Must(err)

				s.Start("a")
				time.Sleep(5 * time.Minute)
				v := partner.Show("web")
				kept := s.A.Logged("disks-kept")
				if v.Owner != partner.Node || (len(kept) > 0) != isEdited {
					t.Errorf("%d hosts, edited: %t: the owner is %s, and host a says %q", hosts, isEdited, v.Owner, kept)
				}
			})
		}
	}
}
