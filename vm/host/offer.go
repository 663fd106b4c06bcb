package host

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"sync"
	"time"
)

// Machine is the form of a machine type that a guest may have: a q35 with its version.
var Machine = regexp.MustCompile(`^pc-q35-[a-z]*[0-9]+(\.[0-9]+)+$`)

// QEMU is what a QEMU has for guests. Distributions build it with other machine
// types and devices. An empty list is not known.
type QEMU struct {
	// Machines are versioned q35s, the newest first, and last those that later
	// versions of QEMU will lack.
	Machines []string `msgpack:"machines,omitempty"`
	// Devices are those that were asked for.
	Devices []string `msgpack:"devices,omitempty"`
	CPUs    []string `msgpack:"-"` // models
	// KVM and TCG are the CPU features of each accelerator. 74ae0454 reports none.
	KVM Support `msgpack:"kvm,omitempty"`
	TCG Support `msgpack:"tcg,omitempty"`
	// Vhost is set if the kernel has vhost-net.
	Vhost bool `msgpack:"vhost,omitempty"`
}

// CPU returns the CPU features of an accelerator.
func (o QEMU) CPU(accel string) Support {
	if accel == "kvm" {
		return o.KVM
	}
	return o.TCG
}

// MachineSince reports whether a machine type is at least a version of QEMU's, or of RHEL's.
func MachineSince(machine, qemu, rhel string) bool {
	if strings.HasPrefix(machine, "pc-q35-rhel") {
		return newerFirst(machine, "pc-q35-rhel"+rhel) <= 0
	}
	return newerFirst(machine, "pc-q35-"+qemu) <= 0
}

// Asker asks a QEMU what it has: once, and again when its program was exchanged by
// an upgrade. Safe for concurrent use.
type Asker struct {
	program string
	devices []string

	asking sync.Mutex
	info   os.FileInfo // of the program that was asked
	failed error       // of the last try, when that was, and what it gave all the same
	at     time.Time
	part   QEMU
	kernel time.Time // when the kernel was last asked for what it lacked

	mu    sync.Mutex
	offer QEMU
}

// New asks the program, also which of these devices it has.
func New(program string, devices []string) *Asker { return &Asker{program: program, devices: devices} }

const (
	askBound = 10 * time.Second // for QEMU to list what it has
	askAgain = 5 * time.Second  // after it has failed to
)

// Now is what the QEMU that is installed at present has. With an error that is known in
// part, and it is asked again the next time: it may be in the middle of an upgrade.
func (o *Asker) Now() (QEMU, error) {
	if o == nil {
		return QEMU{}, nil
	}
	info, err := os.Stat(o.program)
	if err != nil {
		return QEMU{}, fmt.Errorf("look at QEMU's program: %w", err)
	}
	o.asking.Lock()
	defer o.asking.Unlock()
	if o.info == nil || !os.SameFile(info, o.info) || !info.ModTime().Equal(o.info.ModTime()) || info.Size() != o.info.Size() {
		if o.failed != nil && time.Since(o.at) < askAgain {
			return o.part, o.failed
		}
		offer, err := ask(o.program, o.devices)
		if o.failed, o.at, o.part = err, time.Now(), offer; err != nil {
			return offer, err
		}
		o.info, o.kernel = info, time.Time{}
		o.set(o.askKernel(offer))
	} else {
		o.set(o.askKernel(o.Known()))
	}
	return o.Known(), nil
}

func (o *Asker) set(offer QEMU) {
	o.mu.Lock()
	defer o.mu.Unlock()
	o.offer = offer
}

// Known is what QEMU said last. It never waits for a QEMU.
func (o *Asker) Known() QEMU {
	o.mu.Lock()
	defer o.mu.Unlock()
	return o.offer
}

// Keep has Known follow the upgrades of QEMU until ctx ends.
func (o *Asker) Keep(ctx context.Context) {
	const pause = 10 * time.Second
	timer := time.NewTimer(0)
	defer timer.Stop()
	for {
		select {
		case <-timer.C:
		case <-ctx.Done():
			return
		}
		_, _ = o.Now() // what is wrong with QEMU, its start says
		timer.Reset(pause)
	}
}

func ask(program string, devices []string) (o QEMU, err error) {
	ctx, cancel := context.WithTimeout(context.Background(), askBound)
	defer cancel()
	list := func(option string) string {
		out, failed := exec.CommandContext(ctx, program, option, "help").Output()
		if failed != nil {
			err = errors.Join(err, fmt.Errorf("ask QEMU what it has (%s %s help): %w", program, option, failed))
			return ""
		}
		return string(out)
	}
	o.Machines = machinesIn(list("-machine"))
	o.Devices = devicesIn(list("-device"), devices)
	o.CPUs = modelsIn(list("-cpu"))
	o.TCG, _ = Probe(ctx, program, "tcg") // guests get the baseline then
	return o, err
}

// machinesIn reads lines such as
// "pc-q35-7.0           Standard PC (Q35 + ICH9, 2009) (deprecated)".
func machinesIn(text string) (names []string) {
	var leaving []string
	for line := range strings.Lines(text) {
		name, about, _ := strings.Cut(line, " ")
		switch {
		case !Machine.MatchString(name):
		case strings.Contains(about, "(deprecated)"):
			leaving = append(leaving, name)
		default:
			names = append(names, name)
		}
	}
	slices.SortFunc(names, newerFirst)
	slices.SortFunc(leaving, newerFirst)
	return append(names, leaving...)
}

var numbers = regexp.MustCompile(`[0-9]+`)

// newerFirst orders machine types by the numbers of their versions.
func newerFirst(a, b string) int {
	version := func(name string) (v []int) {
		for _, word := range numbers.FindAllString(strings.TrimPrefix(name, "pc-q35-"), -1) {
			n, _ := strconv.Atoi(word)
			v = append(v, n)
		}
		return v
	}
	return cmp.Or(slices.Compare(version(b), version(a)), strings.Compare(a, b))
}

// devicesIn reads lines such as `name "virtio-blk-pci", bus PCI, alias "virtio-blk"`.
func devicesIn(text string, wanted []string) (names []string) {
	for line := range strings.Lines(text) {
		words := strings.Split(line, `"`)
		if len(words) > 2 && words[0] == "name " && slices.Contains(wanted, words[1]) {
			names = append(names, words[1])
		}
	}
	return names
}

// modelsIn reads lines such as "  Haswell    (alias configured by machine type)",
// which older versions begin with "x86 ". Names of features follow them.
func modelsIn(text string) (names []string) {
	text, _, _ = strings.Cut(text, "Recognized ")
	for line := range strings.Lines(text) {
		if words := strings.Fields(strings.TrimPrefix(line, "x86 ")); len(words) > 0 && words[0] != "Available" {
			names = append(names, words[0])
		}
	}
	return names
}
