package vm

import (
	"testing"

	"vmctl/store/needtest"
	"vmctl/vm/disk"
	"vmctl/vm/specs"
)

func TestPauseStoresTheTPMBeforeTheGuestContinues(t *testing.T) {
	needtest.Programs(t, "swtpm")
	p := realPlatform(t)
	r := testRequest(t, func(s *specs.Spec) { s.TPM = new(true) })
	m := mustStart(t, p, r)
	awaitCount(t, r.Layout, 2)

	d, _ := r.Spec.TPMDisk()
	file := r.Layout.DiskFile(d, false)
	read := func() ([]byte, error) {
		return QEMUImgFor(r.Host, r.Layout).ReadContents(t.Context(), file.Path, file.Format, r.Layout.Runtime)
	}
	must(t, FirmwareTPMAndCDROMs{m}.HoldTPMResponses(t.Context(), true, read))
	if !r.Layout.TPMStateDir().HasUnsavedChanges() {
		t.Fatal("the firmware has not changed the TPM")
	}

	must(t, m.StopCPUs(t.Context()))
	_, err := m.SaveDevices(t.Context())
	must(t, err)
	if r.Layout.TPMStateDir().HasUnsavedChanges() || disk.IsMissing(r.Layout.tpmHoldMarker()) {
		t.Error("the guest can learn of a change that its TPM disk lacks")
	}

	reached := lastCount(t, r.Layout)
	must(t, m.ResumeCPUs(t.Context()))
	awaitCount(t, r.Layout, reached+2)
}
