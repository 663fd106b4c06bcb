package doctor

import (
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"

	"vmctl/store/needtest"
	"vmctl/vm"
	"vmctl/vm/specs"
)

func TestHardwareThatQEMURefusesIsNamed(t *testing.T) {
	needtest.QEMU(t)
	needtest.Programs(t, "swtpm")
	installed, err := exec.LookPath("qemu-system-x86_64")
	if err != nil {
		t.Fatal(err)
	}

	dir := t.TempDir()
	script := "#!/bin/sh\ncase \"$*\" in *tpmdev=*) echo 'no TPM today' >&2; exit 1;; esac\nexec " + installed + " \"$@\"\n"
	err = os.WriteFile(filepath.Join(dir, "qemu-system-x86_64"), []byte(script), 0o755)
	if err != nil {
		t.Fatal(err)
	}
	t.Setenv("PATH", dir+":"+os.Getenv("PATH"))

	guests := []specs.Spec{
		specs.Spec{Name: "till"}.WithDefaults(vm.Host{}),
		specs.Spec{Name: "safe", TPM: new(true)}.WithDefaults(vm.Host{}),
		specs.Spec{Name: "vault", TPM: new(true)}.WithDefaults(vm.Host{}),
	}
	by := validateFindings(t, checkGuestHardware(t.Context(), specs.AccelTCG, guests))

	if f := by[subjectNewGuest]; f.Grade != GradeOK {
		t.Errorf("%+v", f)
	}
	if f := by[subjectWindowsGuest]; f.Grade != GradeWarning || !strings.Contains(f.Found, "no TPM today") {
		t.Errorf("%+v", f)
	}
	const want = "safe: QEMU does not start: no TPM today; vault: QEMU does not start: no TPM today"
	if f := by[SubjectOwnGuests]; f.Grade != GradeFailure || f.Found != want {
		t.Errorf("%+v", f)
	}
}

func TestCPULevelIsThatOfTheWorkingAccelerator(t *testing.T) {
	qemu := specs.QEMUCapabilities{
		KVM:   specs.CPUSupport{Vendor: "GenuineIntel", Features: specs.TrackedCPUFeatures()},
		TCG:   specs.CPUSupport{Vendor: "AuthenticAMD"},
		Vhost: true,
	}
	for accel, want := range map[string]string{
		specs.AccelKVM: "up to x86-64-v4 (GenuineIntel), with vhost-net",
		specs.AccelTCG: "up to x86-64-v1, emulated",
	} {
		if f := cpuLevelFinding(qemu, accel); f.Found != want {
			t.Errorf("with %s: %+v", accel, f)
		}
	}
}
