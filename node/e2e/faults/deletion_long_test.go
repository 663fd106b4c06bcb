//go:build long

package faults

import (
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"vmctl/packaging/lab"
)

func TestUnmountedPools(t *testing.T) {
	const stays = "stays in the pool"
	compareWithRelease(t, lab.ThirdRelease, formWithLongLeases, []fault{
		{"the peer forgets the replica of a removed guest", stays, func(s *site) string {
			pool := addRemovablePool(s, s.B, "nas")
			u := createWithData(s, "mirrored", ",replica-pool=nas", "--protection", "restart", "--start")
			s.awaitProtected(s.A, u.guest)
			dir := filepath.Join(s.B.StateDir(), "guests", u.show(s.A).UUID)
			pool.unmount()
			u.mustRun(s.A, "vm", "rm", u.guest, "--force")
			if problem := s.eventually(20*time.Second, func() string {
				if _, err := os.Stat(dir); err == nil {
					return "the peer keeps " + dir
				}
				return ""
			}); problem != "" {
				return problem
			}
			s.restartAgent(s.B, pool.mount)
			return pool.expectEmptied()
		}},
		{"a new agent forgets the disks of a guest that was being created", stays, func(s *site) string {
			pool := addRemovablePool(s, s.A, "late")
			s.restartAgent(s.A, func() {
				staging, file := filepath.Join(s.A.StateDir(), "guests", "new.part"), filepath.Join(pool.root, "a", "new-disk0.raw")
				s.must(os.MkdirAll(staging, 0o700))
				s.must(os.WriteFile(filepath.Join(staging, "pending-files"), []byte(file), 0o600))
				s.must(os.WriteFile(file, nil, 0o600))
				pool.unmount()
			})
			pool.mount()
			return pool.expectEmptied()
		}},
		{"disk rm promises to keep a file that is lost, and gives up its replica", "is kept in", func(s *site) string {
			addRemovablePool(s, s.B, "lost")
			pool := addRemovablePool(s, s.A, "lost")
			u := createWithData(s, "only", ",pool=lost", "--protection", "restart", "--start")
			s.awaitProtected(s.A, u.guest)
			u.mustRun(s.A, "vm", "kill", u.guest)
			pool.unmount()
			if out, code := s.vmctl(s.A, "vm", "disk", "rm", u.guest, "data"); code == 0 || !strings.Contains(out, "replica would be deleted") {
				return out
			}
			return ""
		}},
	})
}
