package host

import (
	"bytes"
	"os"
	"os/exec"
	"path/filepath"
	"testing"
	"time"
)

const (
	realQEMU     = "qemu-system-x86_64"
	realFirmware = "/usr/share/seabios/bios-256k.bin"
	testTimeout  = time.Minute // the machine may be busy
)

func tcgProbe() accelProbe {
	return accelProbe{qemu: realQEMU, firmware: realFirmware, accel: TCG, cpu: "max", cpus: 2, timeout: testTimeout}
}

// The test guest finishes under TCG, so a failure under KVM is KVM's fault.
func TestGuestEndsUnderTCG(t *testing.T) {
	t.Parallel()
	o, err := tcgProbe().run(t.Context(), guestImage)
	if err != nil {
		t.Fatal(err)
	}
	if fault := o.failureReason(testTimeout); fault != "" || !o.finished || o.chunks != 64 {
		t.Errorf("got %+v, %q; want completion after 64 chunks", o, fault)
	}
	t.Logf("64 chunks in %v, total CPU time %v", o.chunkTime, o.cpuTime)
}

// The test guest detects each missing machine feature at the expected stage.
func TestGuestFindsFault(t *testing.T) {
	t.Parallel()
	for _, test := range []struct {
		name   string
		change func(*accelProbe)
		stage  byte
		wrong  bool
	}{
		{"no long mode", func(x *accelProbe) { x.cpu = "qemu32" }, 'R', false},
		{"no cmpxchg16b", func(x *accelProbe) { x.cpu = "max,cx16=off" }, 'C', true},
		{"no second CPU", func(x *accelProbe) { x.cpus = 1 }, 'S', true},
		{"no APIC", func(x *accelProbe) { x.cpu = "max,apic=off"; x.cpus = 1 }, 'C', true},
	} {
		t.Run(test.name, func(t *testing.T) {
			t.Parallel()
			x := tcgProbe()
			test.change(&x)
			o, err := x.run(t.Context(), guestImage)
			if err != nil {
				t.Fatal(err)
			}
			if o.stage != test.stage || o.wrongResult != test.wrong || o.failureReason(x.timeout) == "" {
				t.Errorf("got %+v, %q; want stage %c, wrong %v", o, o.failureReason(x.timeout), test.stage, test.wrong)
			}
		})
	}
}

// The embedded binary matches the assembly source.
func TestGuestMatchesSource(t *testing.T) {
	t.Parallel()
	dir := t.TempDir()
	object, linked, image := filepath.Join(dir, "o"), filepath.Join(dir, "elf"), filepath.Join(dir, "bin")
	for _, line := range [][]string{
		{"as", "-o", object, "guest/guest.S"},
		{"ld", "-Ttext", "0", "-e", "0", "-o", linked, object},
		{"objcopy", "-O", "binary", "-j", ".text", linked, image},
	} {
		if out, err := exec.Command(line[0], line[1:]...).CombinedOutput(); err != nil {
			t.Fatalf("%v: %v\n%s", line, err, out)
		}
	}
	built, err := os.ReadFile(image)
	if err != nil {
		t.Fatal(err)
	}
	if !bytes.Equal(built, guestImage) {
		t.Error("guest.bin does not match guest.S: rebuild it as described in guest.S")
	}
}
