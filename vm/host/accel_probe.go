package host

import (
	"bytes"
	"context"
	"fmt"
	"log/slog"
	"os"
	"strings"
	"time"

	"golang.org/x/sys/unix"
)

// Accelerator names, as used by QEMU and in AccelProbeResult.Accel.
const (
	KVM = "kvm"
	TCG = "tcg"
)

// Probe time limits. With a working KVM, a probe takes 0.3 s.
const (
	quickProbeTimeout = 3 * time.Second // the most that a probe may delay the agent's start
	maxProbeTimeout   = 90 * time.Second

	// conclusiveCPUTime is the CPU time after which an unfinished probe counts as a failure. A KVM
	// that needs so much CPU time is slower than TCG, regardless of other load on the host.
	conclusiveCPUTime = 30 * time.Second
)

// AccelProbeResult states which accelerator works on this host, and why.
type AccelProbeResult struct {
	Accel string `json:"accel"` // KVM or TCG
	// Reason describes the finding in one sentence without a final period.
	Reason string `json:"reason"`
	// Pending means that the test guest timed out before it had enough CPU time to show whether KVM
	// works. A longer probe, or one on a less loaded host, may still succeed.
	Pending bool `json:"-"`

	// Passing means that the failure may be transient, so the result must not be cached. For
	// example, KVM's modules may be loaded later, or another hypervisor may release the CPU.
	Passing bool `json:"-"`
}

// ProbeKVM runs the test guest under KVM for at most timeout. qemu and firmware are the paths that
// real guests use. ProbeKVM fails only if ctx ends or QEMU cannot be started.
func ProbeKVM(ctx context.Context, qemu, firmware string, timeout time.Duration) (AccelProbeResult, error) {
	return probeKVM(ctx, accelProbe{qemu: qemu, firmware: firmware, accel: KVM, cpu: "max", cpus: 2, timeout: timeout, conclusiveCPUTime: conclusiveCPUTime, hasHardware: hasHardwareVirtualization()}, kvmDeviceProblem("/dev/kvm"))
}

func (r AccelProbeResult) logTo(log *slog.Logger) {
	switch {
	case r.Accel == KVM:
		log.Info("guests run with KVM", "reason", r.Reason)
	case r.Pending:
		log.Warn("the KVM test was inconclusive; will retry", "reason", r.Reason)
	default:
		log.Warn("guests run slowly with TCG, because KVM does not work on this host", "reason", r.Reason)
	}
}

// probeKVM runs the probe and judges its outcome. A non-empty deviceProblem skips the probe and
// becomes the reason.
func probeKVM(ctx context.Context, t accelProbe, deviceProblem string) (AccelProbeResult, error) {
	if deviceProblem != "" {
		return AccelProbeResult{Accel: TCG, Reason: deviceProblem, Passing: true}, nil
	}
	if !t.hasHardware {
		t.timeout = min(t.timeout, quickProbeTimeout) // without hardware support, waiting longer cannot help
	}
	started := time.Now()
	o, err := t.run(ctx, guestImage)
	if err != nil {
		return AccelProbeResult{}, err
	}
	reason := o.failureReason(t.timeout)
	if reason == "" {
		return AccelProbeResult{Accel: KVM, Reason: fmt.Sprintf("a test guest ran to its end in %d ms", time.Since(started).Milliseconds())}, nil
	}
	if !t.hasHardware {
		return AccelProbeResult{Accel: TCG, Reason: reason + "; the CPU has neither vmx nor svm, so KVM cannot run guests here"}, nil
	}
	return AccelProbeResult{
		Accel: TCG, Reason: reason, Pending: o.timedOut && !o.wrongResult && !o.kvmError && o.cpuTime < t.conclusiveCPUTime,
		Passing: !o.timedOut && !o.kvmError && o.stage == 0, // the guest never started
	}, nil
}

// kvmDeviceProblem returns why the KVM device is unusable, or "" if it is usable. It is a variable
// so that tests can replace it.
var kvmDeviceProblem = func(device string) string {
	f, err := os.OpenFile(device, os.O_RDWR|unix.O_CLOEXEC, 0)
	if err != nil {
		return err.Error()
	}
	defer f.Close()
	const getAPIVersion = 0xae00
	if version, err := unix.IoctlRetInt(int(f.Fd()), getAPIVersion); err != nil || version != 12 {
		return fmt.Sprintf("%s does not support KVM API version 12 (got %d, %v)", device, version, err)
	}
	return ""
}

// failureReason describes why the probe failed, or returns "" if it succeeded.
func (o *probeOutcome) failureReason(timeout time.Duration) string {
	at := ", when " + o.activity()
	if o.message != "" && !o.timedOut {
		at += ": " + o.message
	}
	switch {
	case o.wrongResult:
		return "a test guest got a wrong result from KVM" + at
	case o.kvmError:
		return "KVM gave up on a test guest" + at
	case o.finished:
		return ""
	case o.timedOut && o.chunks > 1:
		return fmt.Sprintf("a test guest under KVM did not end within %v%s, about %d million a second",
			timeout, at, int64(float64(o.chunks-1)*chunkInstructions/1e6/max(o.chunkTime.Seconds(), 1e-6)))
	case o.timedOut:
		return fmt.Sprintf("a test guest under KVM did not end within %v%s", timeout, at)
	}
	return "QEMU with KVM ended early (" + o.status + ")" + at
}

// hasHardwareVirtualization reports whether the host's CPU has the vmx or svm flag.
func hasHardwareVirtualization() bool {
	data, err := os.ReadFile("/proc/cpuinfo")
	if err != nil {
		return true // unknown, so do not blame the CPU
	}
	for line := range bytes.Lines(data) {
		if name, flags, ok := strings.Cut(string(line), ":"); ok && strings.TrimSpace(name) == "flags" {
			padded := " " + strings.TrimSpace(flags) + " "
			return strings.Contains(padded, " vmx ") || strings.Contains(padded, " svm ")
		}
	}
	return true
}
