package service

import (
	"errors"
	"strings"
	"testing"

	"vmctl/node/cluster"
	"vmctl/vm"
)

func TestPreviewReportsWhatBlocksAStart(t *testing.T) {
	withNode(t, func(t *testing.T, n *testNode) {
		n.mustRun(guestSpec("till", vm.ProtectNone))
		blocker := func() string {
			preview, err := n.Preview(t.Context(), "till", []byte("memory: 96M"))
			mustSucceed(t, err)
			return preview.RestartBlocker(true)
		}
		if why := blocker(); why != "" {
			t.Errorf("on a healthy host: %q", why)
		}
		n.CheckHostPrerequisites = func(vm.Spec) error { return errors.New("no such bridge") }
		if why := blocker(); !strings.Contains(why, "no such bridge") {
			t.Errorf("without a prerequisite: %q", why)
		}
		n.CheckHostPrerequisites = nil
		mustSucceed(t, n.Self.Update(func(r *cluster.LocalNodeRecord) { r.Maintenance = true }))
		if why := blocker(); !strings.Contains(why, "maintenance off") {
			t.Errorf("in maintenance: %q", why)
		}
		if preview, err := n.Preview(t.Context(), "new", []byte("name: new")); err != nil || !strings.Contains(preview.CannotCreate, "in maintenance") {
			t.Errorf("a new guest in maintenance: %q, %v", preview.CannotCreate, err)
		}
	})
}
