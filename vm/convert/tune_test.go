package convert

import (
	"os/exec"
	"slices"
	"testing"
)

func TestRead(t *testing.T) {
	got := Read("Welcome\r\ntune: fstab changed UUIDs \x1b[2Jfor /dev/sda1\r\ntune: short\n")
	if want := []Step{{"fstab", "changed", "UUIDs [2Jfor /dev/sda1"}}; !slices.Equal(got, want) {
		t.Errorf("%q", got)
	}
}

func TestReady(t *testing.T) {
	steps := []Step{{"drivers", "changed", ""}, {"fstab", "fine", ""}, {"root", "fine", ""}, {"network", "changed", ""}, {"agent", "failed", ""}}
	if !Ready(steps) {
		t.Error("a guest boots without its agent")
	}
	for i := range 4 {
		failed := slices.Clone(steps)
		failed[i].State = "failed"
		if Ready(failed) || Ready(slices.Delete(failed, i, i+1)) {
			t.Errorf("it is ready without %s", steps[i].Name)
		}
	}
}

func TestScriptIsForAnyShell(t *testing.T) {
	if out, err := exec.Command("sh", "-n", "-c", Script(true)).CombinedOutput(); err != nil {
		t.Errorf("%v: %s", err, out)
	}
}
