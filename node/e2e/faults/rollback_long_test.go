//go:build long

package faults

import (
	"cmp"
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"syscall"
	"testing"
	"time"

	"vmctl/packaging/lab"
)

// snapshotDatabase takes a snapshot of a running host's database. rollBack keeps the file's inode, as a rollback of the disk's blocks does.
func (s *site) snapshotDatabase(h *lab.Host, name string) (rollBack func()) {
	path := filepath.Join(h.StateDir(), name)
	s.must(h.SignalAgent(syscall.SIGSTOP))
	content, err := os.ReadFile(path)
	s.must(cmp.Or(h.SignalAgent(syscall.SIGCONT), err))
	return func() { s.must(os.WriteFile(path, content, 0o600)) }
}

// expectRefusal returns a problem unless h raises host-refused, and never runs the guest until then.
func (s *site) expectRefusal(h *lab.Host, uuid string) (problem string) {
	lasting := s.eventually(15*time.Second, func() string {
		if h.QEMUPID(s.t.Context(), uuid) != 0 {
			problem = "node " + h.Name + " has started the guest"
		} else if status, _ := h.API().Status(s.t.Context()); !strings.Contains(fmt.Sprint(status.Node.Alarms), "host-refused") {
			return fmt.Sprint("no alarm host-refused: ", status.Node.Alarms)
		}
		return ""
	})
	return cmp.Or(problem, lasting)
}

// TestRollback rolls each voter back by a few seconds.
func TestRollback(t *testing.T) {
	const writeTime = 4 * time.Second
	for name, reproduce := range map[string]func(s *site, u userDisk, uuid string) string{
		"owner": func(s *site, u userDisk, uuid string) string {
			u.mustRun(s.A, "witness", "remove")
			u.awaitWrites(s.A)
			rollBack := s.snapshotDatabase(s.A, "vmctl.db")
			<-time.After(writeTime)
			s.reboot(s.A, rollBack)
			if problem := s.expectRefusal(s.A, uuid); problem != "" {
				return problem
			}
			u.await(func() string { // until b misses a
				if out, code := s.vmctl(s.B, "cluster", "remove", s.A.Name, "--confirm-off"); code != 0 {
					return out
				}
				return ""
			})
			if s.A.JoinVia(s.t.Context(), s.B) == nil {
				return "the restored host has joined, although the guest's writes are only in the replica"
			}
			u.await(func() string {
				if out, code := s.vmctl(s.B, "ha", "promote", u.guest, "--confirm-peer-off"); code != 0 {
					return out
				}
				return ""
			})
			s.must(s.A.JoinVia(s.t.Context(), s.B))
			_, problem := u.compareImages(u.awaitRoles())
			return problem
		},
		"partner": func(s *site, _ userDisk, uuid string) string { // only the witness is left to know better
			rollBack := s.snapshotDatabase(s.B, "vmctl.db")
			<-time.After(writeTime)
			s.must(s.A.SignalAgent(syscall.SIGSTOP)) // it must not outdate the replica
			s.reboot(s.B, func() { s.must(s.A.PowerCut(s.t.Context())); rollBack() })
			return s.expectRefusal(s.B, uuid)
		},
		"witness": func(s *site, u userDisk, uuid string) string { // it forgets a failover
			rollBack := s.snapshotDatabase(s.Witness, "witness.db")
			s.reboot(s.A, func() {
				u.await(s.checkRunning(s.B, u.guest))
				s.must(s.Witness.PowerCut(s.t.Context()))
				s.must(s.Partition(s.t.Context(), s.A, s.B))
			})
			rollBack()
			s.must(s.Witness.PowerOn(s.t.Context()))
			return s.expectRefusal(s.A, uuid)
		},
	} {
		t.Run(name, func(t *testing.T) {
			runFaults(t, unprepared, []fault{{name: "is refused", reproduce: func(s *site) string {
				s.must(s.FormCluster(s.t.Context()))
				image := filepath.Join(s.dir, "till.raw")
				s.must(lab.WriteRandomBootDisk(image, 4<<20, 4<<20))
				s.startSmallGuest(s.A, "till", "--disk", "image="+image, "--protection", "restart")
				s.awaitProtected(s.A, "till")
				u := userDisk{site: s, guest: "till", format: "raw"}
				return reproduce(s, u, u.show(s.A).UUID)
			}}})
		})
	}
}
