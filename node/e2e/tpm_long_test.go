//go:build long

package e2e

import (
	"bytes"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"testing"
	"time"

	"vmctl/node/api"
	"vmctl/packaging/lab"
	"vmctl/vm/disk"
)

// TestLastChangeOfTheTPM checks that the TPM's last change before a stop is on the disk that backups and other
// hosts use. The firmware changes the TPM's state just before it powers off.
func TestLastChangeOfTheTPM(t *testing.T) {
	s := cliLab{bareLab: newClusterLab(t)}
	a, b := s.lab.A, s.lab.B
	s.vmctl("vm", "create", lab.GuestName, "--memory", "128M", "--firmware", "uefi", "--tpm", "--display", "none", "--protection", "restart")
	v, err := a.GetTestGuest(t.Context())
	s.must(err)
	s.uuid = v.UUID
	bootAndShutDown := func() (state []byte) {
		s.expectSerial(uefiPrompt, func() { s.vmctl("vm", "start", lab.GuestName) })
		s.waitState(lab.ReplicaSynced)
		before := s.tpmState()
		s.expectReply("reset -s", "-")
		s.waitState(func(v api.VM) error {
			if v.Run {
				return fmt.Errorf("the guest is %s, and should still run", v.State)
			}
			return nil
		})
		if state = s.tpmState(); bytes.Equal(before, state) {
			t.Fatal("the shutdown has not changed the TPM's state")
		}
		return state
	}

	first := bootAndShutDown()
	s.expectOnTPMDisk(a, first, "after a stop")
	s.expectOnTPMDisk(b, first, "after a stop with restart")

	s.vmctl("vm", "set", lab.GuestName, "--protection", "resume")
	s.expectOnTPMDisk(a, bootAndShutDown(), "after a stop with resume")

	// The agent dies before it has saved a change.
	s.must(a.KillAgent())
	s.must(os.WriteFile(filepath.Join(a.StateDir(), "guests", s.uuid, "tpm", "tpm2-00.permall"), first, 0o600))
	s.must(a.StartAgent(t.Context()))
	s.must(lab.Eventually(t.Context(), time.Minute, func() error { _, err := a.RunVmctl(t.Context(), "migrate", lab.GuestName); return err }))
	s.expectOnTPMDisk(b, first, "after an offline migration")
}

func (s cliLab) expectOnTPMDisk(h *lab.Host, state []byte, when string) {
	s.t.Helper()
	paths, _ := filepath.Glob(filepath.Join(h.StateDir(), "guests", s.uuid, "disks", "tpm.*"))
	paths = slices.DeleteFunc(paths, func(path string) bool { return filepath.Ext(path) == ".undo" })
	if len(paths) != 1 {
		s.t.Fatalf("%s has the TPM disks %v", h.Name, paths)
	}
	content, err := disk.QEMUImg{}.ReadContents(s.t.Context(), paths[0], filepath.Ext(paths[0])[1:], s.dir)
	if s.must(err); bytes.Count(content, state) != 2 {
		s.t.Errorf("%s, the TPM disk on %s lacks the TPM's last change", when, h.Name)
	}
}
