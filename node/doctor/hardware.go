package doctor

import (
	"context"
	"errors"
	"fmt"
	"os"
	"strings"

	"vmctl/vm"
	"vmctl/vm/specs"
)

// This file starts QEMU with the hardware of guests, without executing guest code.

// SubjectOwnGuests is the subject of the finding about the guests that this host runs, or holds a replica of.
const SubjectOwnGuests = "guests here"

const (
	subjectNewGuest     = "guest hardware"
	subjectWindowsGuest = "Windows hardware"

	adviceOtherQEMU = "reinstall your distribution's QEMU; /usr/share/doc/vmctl/docs/reference/limits.md#distributions lists the versions known to work"
	adviceRunAgain  = "fix the problem, then run `vmctl doctor` again"
)

// checkGuestHardware tries the hardware of new guests with the accelerator accel, and that of the given guests.
func checkGuestHardware(ctx context.Context, accel string, guests []specs.Spec) []Finding {
	host, err := vm.ProbeHost(accel)
	if err != nil {
		return []Finding{{GradeWarning, subjectNewGuest, "not tested, because QEMU is incomplete", "fix QEMU first"}}
	}
	_, err = host.Capabilities.ProbeIfChanged()
	if err != nil {
		return []Finding{{GradeFailure, subjectNewGuest, oneLine(err), adviceOtherQEMU}}
	}

	dir, err := os.MkdirTemp("", "vmctl")
	if err != nil {
		return []Finding{{GradeWarning, subjectNewGuest, "not tested: " + oneLine(err), "free up space in " + os.TempDir()}}
	}
	defer os.RemoveAll(dir)

	env := vm.QEMUCompatCheckEnv{Host: host, RuntimeDir: dir, RAMDir: dir}
	findings := []Finding{checkNewGuest(ctx, env), checkNewWindowsGuest(ctx, env)}
	if len(guests) > 0 {
		findings = append(findings, checkOwnGuests(ctx, env, guests))
	}
	return findings
}

// newGuest returns a guest of the given system with a disk, a NIC and a display, as this host alone would create it.
func newGuest(host vm.Host, system string) specs.Spec {
	requested := specs.Spec{Name: "doctor", OS: system, Disks: []specs.Disk{{}}, NICs: []specs.NIC{{Type: specs.NICBridge}}, Display: specs.DisplayVNC}
	return vm.WithNewGuestDefaults(requested).WithDefaults(host).WithOptionalHardware(requested, host)
}

func isRefusal(err error) bool {
	var refusal *vm.HardwareRefusedError
	return errors.As(err, &refusal)
}

func checkNewGuest(ctx context.Context, env vm.QEMUCompatCheckEnv) Finding {
	spec := newGuest(env.Host, specs.OSLinux)
	err := env.DryRun(ctx, env.BootHardware(spec))
	without := spec.DisabledOptionalDevices()

	switch {
	case isRefusal(err):
		return Finding{GradeFailure, subjectNewGuest, spec.Machine + ": " + oneLine(err), adviceOtherQEMU}
	case err != nil:
		return Finding{GradeWarning, subjectNewGuest, "not tested: " + oneLine(err), adviceRunAgain}
	case len(without) > 0:
		return Finding{GradeWarning, subjectNewGuest, fmt.Sprintf("QEMU starts %s, without %s", spec.Machine, strings.Join(without, ", ")),
			"new guests will not have these devices; the other hosts must have the same machine type"}
	}
	return Finding{GradeOK, subjectNewGuest, "QEMU starts " + spec.Machine + " with the devices of a new Linux guest", ""}
}

func checkNewWindowsGuest(ctx context.Context, env vm.QEMUCompatCheckEnv) Finding {
	if checkSwtpm().Grade != GradeOK {
		return Finding{GradeWarning, subjectWindowsGuest, "not tested, because swtpm is missing", "install the package swtpm"}
	}

	spec := newGuest(env.Host, specs.OSWindows)
	spec.CDROMs = []specs.Drive{{}}
	err := env.DryRun(ctx, env.BootHardware(spec))

	switch {
	case isRefusal(err):
		return Finding{GradeWarning, subjectWindowsGuest, oneLine(err), "Windows guests cannot run here; " + adviceOtherQEMU}
	case err != nil:
		return Finding{GradeWarning, subjectWindowsGuest, "not tested: " + oneLine(err), adviceRunAgain}
	}
	return Finding{GradeOK, subjectWindowsGuest, "QEMU starts the devices of a new Windows guest, with its TPM", ""}
}

// checkOwnGuests starts each kind of hardware once.
func checkOwnGuests(ctx context.Context, env vm.QEMUCompatCheckEnv, guests []specs.Spec) Finding {
	var refused, untested []string
	results := map[string]error{}
	for _, spec := range guests {
		hardware := env.BootHardware(spec)
		kind := specs.HardwareHash(hardware)
		err, isTried := results[kind]
		if !isTried {
			err = env.DryRun(ctx, hardware)
			results[kind] = err
		}

		if isRefusal(err) {
			refused = append(refused, spec.Name+": "+oneLine(err))
		} else if err != nil {
			untested = append(untested, spec.Name+": "+oneLine(err))
		}
	}

	switch {
	case len(refused) > 0:
		return Finding{GradeFailure, SubjectOwnGuests, strings.Join(refused, "; "),
			"these guests can neither start here nor fail over to this host; install what is missing, or the QEMU with which they last ran"}
	case len(untested) > 0:
		return Finding{GradeWarning, SubjectOwnGuests, "not tested for " + strings.Join(untested, "; "), adviceRunAgain}
	}
	return Finding{GradeOK, SubjectOwnGuests, "QEMU starts the hardware of each guest that has its disks or its replica on this host", ""}
}
