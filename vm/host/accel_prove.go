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

// Values of Result.Accel, as QEMU spells them.
const (
	KVM = "kvm"
	TCG = "tcg"
)

// Where KVM works a trial takes 0.3 s.
const (
	quick = 3 * time.Second // what a start of the agent may wait
	long  = 90 * time.Second

	// enough is the processor time after which a trial without an end is an answer:
	// such a KVM is slower than TCG, whatever else the host does.
	enough = 30 * time.Second
)

// Result is the accelerator that works on this host.
type Result struct {
	Accel string `json:"accel"` // KVM or TCG
	// Reason says, in a sentence without a full stop, what was found.
	Reason string `json:"reason"`
	// Pending: the trial ended without an answer of KVM's. A longer one, or one on
	// a quieter host, may find that it works.
	Pending bool `json:"-"`

	// Passing: true at the moment, but no verdict for this boot. KVM's modules may come
	// late, or another hypervisor have the CPU.
	Passing bool `json:"-"`
}

// Prove tries KVM with a guest of its own, for a bound at most. qemu and firmware are
// paths, as guests use them. The error is that of ctx, or that QEMU could not be
// started.
func Prove(ctx context.Context, qemu, firmware string, bound time.Duration) (Result, error) {
	return prove(ctx, trial{qemu: qemu, firmware: firmware, accel: KVM, cpu: "max", cpus: 2, bound: bound, enough: enough, hardware: hardware()}, deviceFault("/dev/kvm"))
}

func (r Result) report(log *slog.Logger) {
	switch {
	case r.Accel == KVM:
		log.Info("guests run with KVM", "reason", r.Reason)
	case r.Pending:
		log.Warn("KVM has not answered yet whether it works; it is asked again", "reason", r.Reason)
	default:
		log.Warn("guests run slowly with TCG, because KVM does not work on this host", "reason", r.Reason)
	}
}

// prove makes a trial, unless KVM's device is at fault.
func prove(ctx context.Context, t trial, device string) (Result, error) {
	if device != "" {
		return Result{Accel: TCG, Reason: device, Passing: true}, nil
	}
	if !t.hardware {
		t.bound = min(t.bound, quick) // there is nothing to wait for
	}
	started := time.Now()
	o, err := t.run(ctx, guestImage)
	if err != nil {
		return Result{}, err
	}
	reason := o.fault(t.bound)
	if reason == "" {
		return Result{Accel: KVM, Reason: fmt.Sprintf("a test guest ran to its end in %d ms", time.Since(started).Milliseconds())}, nil
	}
	if !t.hardware {
		return Result{Accel: TCG, Reason: reason + "; the CPU has neither vmx nor svm, so KVM cannot run guests here"}, nil
	}
	return Result{
		Accel: TCG, Reason: reason, Pending: o.late && !o.wrong && !o.gaveUp && o.cpuTime < t.enough,
		Passing: !o.late && !o.gaveUp && o.stage == 0, // no guest came to run
	}, nil
}

// deviceFault says why the device cannot even be tried. Tests have one that answers.
var deviceFault = func(device string) string {
	f, err := os.OpenFile(device, os.O_RDWR|unix.O_CLOEXEC, 0)
	if err != nil {
		return err.Error()
	}
	defer f.Close()
	const getAPIVersion = 0xae00
	if version, err := unix.IoctlRetInt(int(f.Fd()), getAPIVersion); err != nil || version != 12 {
		return fmt.Sprintf("%s does not speak KVM's API 12 (it says %d, %v)", device, version, err)
	}
	return ""
}

// fault says what was wrong; empty: nothing.
func (o *outcome) fault(bound time.Duration) string {
	at := ", when " + o.doing()
	if o.message != "" && !o.late {
		at += ": " + o.message
	}
	switch {
	case o.wrong:
		return "a test guest got a wrong result from KVM" + at
	case o.gaveUp:
		return "KVM gave up on a test guest" + at
	case o.ended:
		return ""
	case o.late && o.chunks > 1:
		return fmt.Sprintf("a test guest under KVM did not end within %v%s, about %d million a second",
			bound, at, int64(float64(o.chunks-1)*chunkInstructions/1e6/max(o.chunked.Seconds(), 1e-6)))
	case o.late:
		return fmt.Sprintf("a test guest under KVM did not end within %v%s", bound, at)
	}
	return "QEMU with KVM ended early (" + o.status + ")" + at
}

// hardware reports whether this host's CPU shows hardware virtualization.
func hardware() bool {
	data, err := os.ReadFile("/proc/cpuinfo")
	if err != nil {
		return true // unknown: say nothing about it
	}
	for line := range bytes.Lines(data) {
		if name, flags, ok := strings.Cut(string(line), ":"); ok && strings.TrimSpace(name) == "flags" {
			words := " " + strings.TrimSpace(flags) + " "
			return strings.Contains(words, " vmx ") || strings.Contains(words, " svm ")
		}
	}
	return true
}
