package tune

import (
	"os/exec"
	"slices"
	"testing"
)

func TestParseTuneOutput(t *testing.T) {
	got := ParseOutput("Welcome\r\ntune: fstab changed UUIDs \x1b[2Jfor /dev/sda1\r\ntune: short\n")
	if want := []StepResult{{"fstab", "changed", "UUIDs [2Jfor /dev/sda1"}}; !slices.Equal(got, want) {
		t.Errorf("%q", got)
	}
}

func TestIsVirtioReady(t *testing.T) {
	steps := []StepResult{{"drivers", "changed", ""}, {"fstab", "fine", ""}, {"root", "fine", ""}, {"network", "changed", ""}, {"agent", "failed", ""}}
	if !IsVirtioReady(steps) {
		t.Error("a failed guest agent step must not prevent virtio readiness")
	}
	for i := range 4 {
		failed := slices.Clone(steps)
		failed[i].State = "failed"
		if IsVirtioReady(failed) || IsVirtioReady(slices.Delete(failed, i, i+1)) {
			t.Errorf("the guest is virtio-ready without the step %s", steps[i].Name)
		}
	}
}

func TestTuneScriptIsPOSIXShell(t *testing.T) {
	if out, err := exec.Command("sh", "-n", "-c", Script(true)).CombinedOutput(); err != nil {
		t.Errorf("%v: %s", err, out)
	}
}
