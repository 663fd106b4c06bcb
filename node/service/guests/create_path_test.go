package guests_test

import (
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"vmctl/node/service/agenttest"
	"vmctl/vm/specs"
)

// TestPathOfAGuestIsRefusedOnEveryHost protects a LUN or a file that several hosts can reach.
func TestPathOfAGuestIsRefusedOnEveryHost(t *testing.T) {
	agenttest.WithSite(t, 3, func(t *testing.T, s *agenttest.Site) {
		path := filepath.Join(t.TempDir(), "data.raw")
		s.Must(os.WriteFile(path, make([]byte, specs.MiB), 0o600))
		spec := agenttest.Spec("db", specs.ProtectNone)
		spec.Disks = []specs.Disk{{Name: "disk0", Path: path, Format: "raw"}}
		s.A.MustCreate(spec)
		time.Sleep(settleTime)

		spec.Name = "second"
		for _, n := range s.Agents {
			_, err := n.Creator.Create(t.Context(), spec, false)
			if err == nil || !strings.Contains(err.Error(), "it is the same file as "+path) {
				t.Errorf("on %s, the creation ends with %v", n.Node, err)
			}
		}
	})
}
