//go:build long

package sites

import (
	"errors"
	"strings"
	"testing"

	"vmctl/packaging/lab"
	"vmctl/store/needtest"
)

// TestNewSettingsWithTheFourthRelease has a site of that release receive and promote a guest with settings that it does not know.
func TestNewSettingsWithTheFourthRelease(t *testing.T) {
	needtest.Commit(t, string(lab.FourthRelease))
	w := newEmptyWorld(t, 3)
	released, err := lab.FourthRelease.BuildVmctl(t.Context(), repoRoot)
	w.must(err)
	w.hq.SetAgentBinary(released)
	w.must(w.FormCluster(t.Context()))
	w.addSite(w.A, w.accept())

	w.run(w.A, "vm", "create", till, "--memory", "64M", "--disk", "8M", "--nic", "bridge=br0",
		"--protection", "restart", "--generation-id", "--failback", "when-synced", "--stop-timeout", "90s")
	w.run(w.A, "vm", "start", till)
	w.run(w.A, "dr", "enable", till, "--to", "hq", "--rpo", "1m")
	w.await(func() error {
		status, err := w.copyOf(w.A, till)
		if status.Point == "" || !strings.Contains(status.Obstacle, "generation ID") {
			return errors.Join(err, errors.New("the point or the warning is missing: "+status.Problem))
		}
		return nil
	})

	w.refused("generation ID", w.A, "dr", "move", till, "--to", "hq", "--timeout", "1s")
	w.awaitGuest(w.A, till, lab.GuestInState("running"))

	w.must(errors.Join(w.A.PowerCut(t.Context()), w.B.PowerCut(t.Context())))
	w.await(func() error {
		_, err := w.hq.RunVmctl(t.Context(), "dr", "promote", till, "--confirm-site-off")
		return err
	})
	w.awaitGuest(w.hq, till, lab.GuestInState("running"))
}
