package specs

import (
	"slices"
	"strings"
	"testing"
)

func hasFlag(model, flag string) bool { return slices.Contains(strings.Split(model, ","), flag) }

// Ubuntu's QEMU turns svm on for the models that have it.
func TestSVMOnlyOnRequest(t *testing.T) {
	amd := QEMUCapabilities{KVM: fakeCPU("AuthenticAMD", 3)}
	intel := QEMUCapabilities{KVM: fakeCPU(vendorIntel, 3)}
	for _, test := range []struct {
		requested string
		partner   QEMUCapabilities
		isOff     bool
	}{
		{"", amd, true},
		{"", intel, false},
		{"x86-64-v2", amd, true},
		{"EPYC", amd, true},
		{"auto,+svm", amd, false},
		{"EPYC,svm=on", amd, false},
		{"host", amd, false},
		{"max", amd, false},
	} {
		host := pairOf(intel, test.partner)
		spec := Spec{CPU: test.requested}.WithDefaults(host).WithPhysBitsAndHyperV(host)
		if hasFlag(spec.CPU, "-svm") != test.isOff || strings.Count(spec.CPU, "svm") > 1 {
			t.Errorf("%q beside %q gives %s", test.requested, test.partner.KVM.Vendor, spec.CPU)
		}
		if !spec.HasCPUChosenFor(test.requested) {
			t.Errorf("%s is not recognized as the result of %q", spec.CPU, test.requested)
		}
	}
}

func TestTSCDeadlineOnlyOnRequest(t *testing.T) {
	cpu := QEMUCapabilities{KVM: fakeCPU(vendorIntel, 3, "tsc-deadline", "erms")}
	for requested, want := range map[string]bool{"": false, "x86-64-v3": false, "auto,+tsc-deadline": true} {
		model := Spec{CPU: requested}.WithDefaults(pairOf(cpu, cpu)).CPU
		if hasFlag(model, "+tsc-deadline") != want {
			t.Errorf("%q gives %s", requested, model)
		}
	}
}

func TestGuestKeepsSVMAndTSCDeadlineUntilAuto(t *testing.T) {
	amd := QEMUCapabilities{KVM: fakeCPU("AuthenticAMD", 1, "rdtscp", "tsc-deadline", "arat")}
	host := pairOf(amd, amd)
	const stored = "qemu64,+rdtscp,+tsc-deadline,+arat,host-phys-bits=off"
	old := Spec{CPU: stored}.WithDefaults(host)
	if !old.HasCPUChosenFor("x86-64-v1") {
		t.Error("the model is not recognized as the result of its level")
	}

	for requested, want := range map[string]string{
		stored: stored, "x86-64-v1": stored, AutoCPU: "qemu64,+rdtscp,+arat,-svm,host-phys-bits=off",
	} {
		changed := old
		changed.CPU = requested
		got := changed.WithDefaultsForChange(old, host).CPU
		if got != want {
			t.Errorf("%s gives %s, want %s", requested, got, want)
		}
	}
}
