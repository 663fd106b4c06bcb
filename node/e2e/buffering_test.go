package e2e

import (
	"errors"
	"testing"
	"time"

	"vmctl/node/api"
	"vmctl/packaging/lab"
)

// TestOutputBuffering cuts the power of a guest with output buffering, and checks that the resumed
// guest has not forgotten any output that a client received. As a control, the guest must forget
// output with checkpoints alone.
func TestOutputBuffering(t *testing.T) {
	b := sharedTestbed(t, resumeLab)
	b.onReset("vm", "set", lab.GuestName, "--protection", "resume", "--interval", "0.5")
	for _, level := range []string{"ft", "ft", "resume"} {
		_, err := b.A.RunVmctl(t.Context(), "vm", "set", lab.GuestName, "--protection", level, "--interval", "4")
		b.must(err)
		b.waitSynced(b.A)
		v, err := b.A.WaitForGuestState(t.Context(), 20*time.Second, func(v api.VM) error {
			if buffered := v.Protection.Output; (buffered != nil && buffered.MedianMS > 0) != (level == "ft") {
				return errors.New("its output is held, or not, against its level")
			}
			return nil
		})
		b.must(err)
		_, err = b.A.WaitForGuestState(t.Context(), 20*time.Second, func(v api.VM) error {
			last, _, _ := b.recorder.LastGuestStatus()
			if level == "resume" && last.Counter < b.recorder.WorkloadStepCountAt(v.Checkpoint.Time.Time)+lab.WorkloadStepsPerSecond {
				return errors.New("it has done little since its last checkpoint")
			}
			return nil
		})
		b.must(err)
		cut := b.powerCut(b.A)
		runPeriod := b.expectResumed(b.B, cut)
		runPeriods := b.recorder.GuestRunPeriods()
		last := runPeriods[len(runPeriods)-2].LastStep
		t.Logf("%s: %+v; received up to counter %d, resumed at %d", level, v.Protection.Output, last, runPeriod.FirstStep)
		if buffered := runPeriod.FirstStep > last; buffered != (level == "ft") {
			t.Errorf("%s: the guest resumed at %d, but %d had been received", level, runPeriod.FirstStep, last)
		}
		b.must(b.A.PowerOn(t.Context()))
		b.swap()
		b.waitSynced(b.A)
	}
}
