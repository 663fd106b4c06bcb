package vm

import (
	"fmt"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"unicode"

	"github.com/google/uuid"

	"vmctl/vm/host"
)

var (
	guestNamePattern = regexp.MustCompile(`^[a-z0-9][a-z0-9.-]{0,62}$`)
	cpuPattern       = regexp.MustCompile(`^[A-Za-z0-9_.+=,-]+$`)
)

// maxCPUModelLength is checked separately from cpuPattern, because a counted repetition would grow
// the compiled pattern to half a megabyte in every vmctl process.
const maxCPUModelLength = 512

// problemList collects validation problems, so that the user sees all of them at once.
type problemList []string

func (f *problemList) add(format string, args ...any) {
	*f = append(*f, fmt.Sprintf(format, args...))
}

// Validate checks a complete spec (see WithDefaults), including the files that it names, against the
// host that will run it. The error is a *SpecError that lists every problem.
func (s Spec) Validate(h Host) error {
	f := s.check(h)
	s.checkFiles(&f)
	return f.err(s.Name)
}

// ValidateChange checks a complete spec that replaces oldSpec. It reports only the problems that
// the change introduces, because a guest may run on a smaller host than it was created on, and its
// source files may be gone.
func (s Spec) ValidateChange(oldSpec Spec, h Host) error {
	existing := oldSpec.check(h)
	f := slices.DeleteFunc(s.check(h), func(problem string) bool { return slices.Contains(existing, problem) })
	return f.err(s.Name)
}

func (f problemList) err(name string) error {
	if len(f) == 0 {
		return nil
	}
	return &SpecError{Name: name, Problems: f}
}

func (s Spec) check(h Host) problemList {
	var f problemList
	s.checkIdentity(&f)
	s.checkMachine(&f, h)
	s.checkDisks(&f)
	s.checkSharedDisks(&f)
	s.checkNICs(&f)
	s.checkBoot(&f)
	s.checkBoard(&f)
	s.checkDevices(&f)
	s.checkLabels(&f)
	s.checkSlots(&f, h)
	s.checkDataPath(&f)
	s.checkVirtio(&f)
	f = append(f, s.Limits.Check(s.ResourceRequirements().Memory, slices.ContainsFunc(s.NICs, func(n NIC) bool { return n.Type != NICBridge }))...)
	f = append(f, s.CloudInit.Check(len(s.NICs))...)
	s.checkProtection(&f)
	s.checkFastFailover(&f)
	s.checkRestart(&f)
	s.checkRecovery(&f)
	return f
}

// CheckGuestName returns a *SpecError if name is not a valid guest name. The syntax is strict because
// the name appears in process names and command lines.
func CheckGuestName(name string) error {
	if name == "" {
		return &SpecError{Problems: []string{"name is missing"}}
	}
	if !guestNamePattern.MatchString(name) || strings.Contains(name, "..") {
		return &SpecError{Problems: []string{fmt.Sprintf(
			"name %q: use 1 to 63 of a-z, 0-9, '-' and '.', begin with a letter or digit, no '..'", name)}}
	}
	return nil
}

func (s Spec) checkIdentity(f *problemList) {
	if err := CheckGuestName(s.Name); err != nil {
		*f = append(*f, err.(*SpecError).Problems...)
	}
	// The UUID is used in paths, so only the canonical form is accepted.
	if id, err := uuid.Parse(s.UUID); err != nil || id.String() != s.UUID {
		f.add("uuid %q is not of the form 123e4567-e89b-12d3-a456-426614174000", s.UUID)
	}
}

func (s Spec) checkMachine(f *problemList, h Host) {
	if s.CPUs < 1 || s.CPUs > maxCPUs {
		f.add("cpus %d: use 1 to %d", s.CPUs, maxCPUs)
	} else if h.CPUs > 0 && s.CPUs > h.CPUs {
		f.add("cpus %d: this host has %d", s.CPUs, h.CPUs)
	}
	switch {
	case s.Memory < 16*MiB:
		f.add("memory %v is less than 16M; give a unit, such as 512M or 2G", s.Memory)
	case s.Memory%MiB != 0:
		f.add("memory %v is not a multiple of 1M", s.Memory)
	case h.Memory > 0 && s.Memory > h.Memory:
		f.add("memory %v: this host has %v", s.Memory, h.Memory/MiB*MiB)
	}
	// Require a versioned q35 machine type. vmctl's fixed PCI addresses assume q35, and an
	// unversioned name would select different hardware in each QEMU version.
	if !host.MachineTypePattern.MatchString(s.Machine) {
		f.add("machine %q: use a versioned q35 such as %s", s.Machine, h.defaultMachineType())
	} else {
		s.checkCapabilities(f, h.capabilities(), "on this host")
		if s.Protection.Level != ProtectNone {
			s.checkCapabilities(f, h.PeerCapabilities, "on the other host")
		}
	}
	switch s.Accel {
	case AccelTCG:
	case AccelKVM:
		if h.accel() != AccelKVM {
			f.add("accel kvm: KVM does not work on this host, use auto or tcg")
		}
	default:
		f.add("accel %q: use auto, kvm or tcg", s.Accel)
	}
	if s.CPU != "" && strings.Trim(s.CPU, "0123456789") == "" {
		f.add("cpu %q is the model; the number of CPUs is cpus", s.CPU)
	} else if len(s.CPU) > maxCPUModelLength || !cpuPattern.MatchString(s.CPU) {
		f.add("cpu %q is neither a level such as x86-64-v3 nor a CPU model of QEMU such as Haswell", s.CPU)
	}
	if model, _, _ := strings.Cut(s.CPU, ","); model == "host" {
		if s.Accel != AccelKVM {
			f.add("cpu host needs accel kvm")
		}
		if s.Protection.ResumesOnFailover() {
			f.add("cpu host cannot be resumed on another host; use a CPU model that both hosts support")
		}
	}
	if s.Display != DisplayNone && s.Display != DisplayVNC {
		f.add("display %q: use none or vnc", s.Display)
	}
}

func (s Spec) checkBoot(f *problemList) {
	if s.Kernel == "" && (s.Initrd != "" || s.Append != "") {
		f.add("initrd and append need a kernel")
	}
	checkPath(f, "kernel", s.Kernel)
	checkPath(f, "initrd", s.Initrd)
	if len(s.Append) > 2047 || strings.ContainsFunc(s.Append, unicode.IsControl) {
		f.add("append: at most 2047 bytes on one line")
	}
}

func (s Spec) checkProtection(f *problemList) {
	p := s.Protection
	if p.HotSet != 0 && (p.HotSet < 64*MiB || p.HotSet > 256*GiB) {
		f.add("protection hot_set %v (--activity-log): use 64M to 256G", p.HotSet)
	}
	if p.ResyncRate != 0 && p.ResyncRate < MiB {
		f.add("protection resync_rate %v: use at least 1M, or 0 for no limit", p.ResyncRate)
	}
	if (p.ResumesOnFailover() || p.IntervalSeconds != 0) && !(p.IntervalSeconds >= 0.01 && p.IntervalSeconds <= 86400) {
		f.add("protection interval_seconds %v: use 0.01 to 86400", p.IntervalSeconds)
	}
	if p.Level == ProtectFT || p.LatencySeconds != 0 {
		if !(p.LatencySeconds >= 0.01 && p.LatencySeconds <= 1) {
			f.add("protection latency_seconds %v: use 0.01 to 1", p.LatencySeconds)
		}
	}
	if p.MaxSlowdown != 0 && !(p.MaxSlowdown >= 1 && p.MaxSlowdown <= 90) {
		f.add("protection max_slowdown %v: use 1 to 90, in percent", p.MaxSlowdown)
	}
	if p.Degraded != "" && p.Degraded != DegradedSendOutput && p.Degraded != DegradedBlockOutput {
		f.add("protection degraded %q: use run or hold", p.Degraded)
	}
	switch p.Level {
	case ProtectNone, ProtectRestart:
	case ProtectResume, ProtectFT:
		for _, nic := range s.NICs {
			if nic.Type == NICTap {
				f.add("protection %s: the peer cannot create tap %q, use a bridge", p.Level, nic.Tap)
			}
		}
	default:
		f.add("protection level %q: use none, restart, resume or ft", p.Level)
	}
}

func (s Spec) checkRestart(f *problemList) {
	if s.Isolation != OnLeaseExpiryFreeze && s.Isolation != OnLeaseExpiryKill && s.Isolation != "" {
		f.add("isolation %q: use freeze or stop", s.Isolation)
	}
	if s.Template && s.Autostart {
		f.add("autostart: a template cannot be started")
	}
	r := s.Restart
	switch r.Policy {
	case RestartNever, RestartOnFailure, RestartAlways:
	default:
		f.add("restart policy %q: use never, on-failure or always", r.Policy)
	}
	switch r.OnCrash {
	case "", OnCrashReboot, OnCrashRestoreSnapshot:
	case OnCrashResumeCheckpoint:
		if !s.Protection.ResumesOnFailover() {
			f.add("restart on_crash resume: only a guest with protection resume has checkpoints, use snapshot or restart")
		}
	default:
		f.add("restart on_crash %q: use restart, resume or snapshot", r.OnCrash)
	}
	if r.Attempts < 0 || r.Attempts > 1000 {
		f.add("restart attempts %d: use 1 to 1000", r.Attempts)
	}
	if s := r.SilenceSeconds; s != 0 && (r.OnCrash == "" || s < minSilence) {
		f.add("restart silence_seconds %v (--hang-timeout): use %v at least, with on_crash (--on-crash)", s, minSilence)
	}
	for name, seconds := range map[string]float64{"silence_seconds": r.SilenceSeconds, "backoff_seconds": r.BackoffSeconds, "window_seconds": r.WindowSeconds} {
		if !(seconds >= 0 && seconds <= 30*86400) {
			f.add("restart %s %v%s: use more than 0, at most 30 days", name, seconds, flagSuffix(name))
		}
	}
}

// flagSuffix returns a suffix for error messages that names the command line flag of a spec key, if
// the flag has a different name. Otherwise it returns "".
func flagSuffix(key string) string {
	switch key {
	case "silence_seconds":
		return " (--hang-timeout)"
	case "settle_seconds":
		return " (--failback-delay)"
	}
	return ""
}

func checkPath(f *problemList, field, path string) {
	if path == "" {
		return
	}
	if !filepath.IsAbs(path) || len(path) > 4000 || strings.ContainsFunc(path, unicode.IsControl) {
		f.add("%s %q is not an absolute path", field, path)
	}
}
