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

// MachineTypePattern matches the machine types that a guest may use: versioned q35 types.
var Machine = regexp.MustCompile(`^pc-q35-[a-z]*[0-9]+(\.[0-9]+)+$`)

// QEMUCapabilities describes what an installed QEMU supports. Distributions build QEMU with
// different machine types and devices. An empty list means unknown.
type QEMU struct {
	// Machines lists the versioned q35 types, newest first, with deprecated types at the end.
	Machines []string `msgpack:"machines,omitempty"`
	// Devices lists the supported devices among those passed to NewQEMUProber.
	Devices []string `msgpack:"devices,omitempty"`
	CPUs    []string `msgpack:"-"` // CPU model names
	// KVM and TCG are the CPU features of each accelerator. Release 74ae0454 does not report them.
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

// IsMachineAtLeast reports whether a machine type is at least version qemu or, for a RHEL machine
// type, version rhel.
func MachineSince(machine, qemu, rhel string) bool {
	if strings.HasPrefix(machine, "pc-q35-rhel") {
		return newerFirst(machine, "pc-q35-rhel"+rhel) <= 0
	}
	return newerFirst(machine, "pc-q35-"+qemu) <= 0
}

// QEMUProber queries and caches the capabilities of a QEMU binary. It queries again when an upgrade
// replaces the binary. It is safe for concurrent use.
type Asker struct {
	program string
	devices []string

	asking sync.Mutex
	info   os.FileInfo // the binary at the last successful probe
	failed error       // error, time and partial result of the last probe
	at     time.Time
	part   QEMU
	kernel time.Time // time of the last probe for missing kernel features

	mu    sync.Mutex
	offer QEMU
}

// NewQEMUProber returns a prober for the QEMU at program that also checks for the given devices.
func New(program string, devices []string) *Asker { return &Asker{program: program, devices: devices} }

const (
	askBound = 10 * time.Second // for QEMU to list its capabilities
	askAgain = 5 * time.Second  // after a failed probe
)

// Current returns the capabilities of the currently installed QEMU, and probes the binary if it has
// changed. On error the result may be partial, and a later call probes again, because an upgrade
// may be in progress.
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

// Cached returns the result of the last successful probe. It never waits for QEMU.
func (o *Asker) Known() QEMU {
	o.mu.Lock()
	defer o.mu.Unlock()
	return o.offer
}

// Run refreshes the cached capabilities periodically until ctx ends, so that Cached reflects QEMU
// upgrades.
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
		_, _ = o.Now() // a broken QEMU is reported when a guest starts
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
	o.TCG, _ = Probe(ctx, program, "tcg") // on failure, guests get BaselineCPU
	return o, err
}

// parseMachines parses lines such as "pc-q35-7.0 Standard PC (Q35 + ICH9, 2009) (deprecated)".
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

// newerFirst compares machine types by version number, newest first.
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

// parseDevices parses lines such as `name "virtio-blk-pci", bus PCI, alias "virtio-blk"` and
// returns the wanted devices that it finds.
func devicesIn(text string, wanted []string) (names []string) {
	for line := range strings.Lines(text) {
		words := strings.Split(line, `"`)
		if len(words) > 2 && words[0] == "name " && slices.Contains(wanted, words[1]) {
			names = append(names, words[1])
		}
	}
	return names
}

// parseCPUModels parses lines such as "Haswell (alias configured by machine type)", which older
// QEMU versions prefix with "x86 ". It ignores the feature list that follows the models.
func modelsIn(text string) (names []string) {
	text, _, _ = strings.Cut(text, "Recognized ")
	for line := range strings.Lines(text) {
		if words := strings.Fields(strings.TrimPrefix(line, "x86 ")); len(words) > 0 && words[0] != "Available" {
			names = append(names, words[0])
		}
	}
	return names
}
