package host

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"slices"
	"strings"
	"sync"
	"time"

	"vmctl/vm/specs"
)

// QEMUProber queries and caches the capabilities of a QEMU binary. It queries again when an upgrade
// replaces the binary. It is safe for concurrent use.
type QEMUProber struct {
	program string
	devices []string

	probeMu         sync.Mutex
	info            os.FileInfo // the binary at the last successful probe
	lastErr         error       // error, time and partial result of the last probe
	lastProbe       time.Time
	partial         specs.QEMUCapabilities
	lastKernelProbe time.Time // time of the last probe for missing kernel features

	mu     sync.Mutex
	cached specs.QEMUCapabilities
}

// NewQEMUProber returns a prober for the QEMU at program that also checks for the given devices.
func NewQEMUProber(program string, devicesToCheck []string) *QEMUProber {
	return &QEMUProber{program: program, devices: devicesToCheck}
}

const (
	qemuProbeTimeout       = 10 * time.Second // for QEMU to list its capabilities
	qemuProbeRetryInterval = 5 * time.Second  // after a failed probe
)

// ProbeIfChanged returns the capabilities of the currently installed QEMU, and probes the binary if
// it has changed. On error the result may be partial, and a later call probes again, because an
// upgrade may be in progress.
func (p *QEMUProber) ProbeIfChanged() (specs.QEMUCapabilities, error) {
	if p == nil {
		return specs.QEMUCapabilities{}, nil
	}
	info, err := os.Stat(p.program)
	if err != nil {
		return specs.QEMUCapabilities{}, fmt.Errorf("stat the QEMU binary: %w", err)
	}
	p.probeMu.Lock()
	defer p.probeMu.Unlock()
	if p.info == nil || !os.SameFile(info, p.info) || !info.ModTime().Equal(p.info.ModTime()) || info.Size() != p.info.Size() {
		if p.lastErr != nil && time.Since(p.lastProbe) < qemuProbeRetryInterval {
			return p.partial, p.lastErr
		}
		caps, err := probeQEMU(p.program, p.devices)
		if p.lastErr, p.lastProbe, p.partial = err, time.Now(), caps; err != nil {
			return caps, err
		}
		p.info, p.lastKernelProbe = info, time.Time{}
		p.set(p.probeKernel(caps))
	} else {
		p.set(p.probeKernel(p.CachedCapabilities()))
	}
	return p.CachedCapabilities(), nil
}

func (p *QEMUProber) set(caps specs.QEMUCapabilities) {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.cached = caps
}

// CachedCapabilities returns the result of the last successful probe. It never waits for QEMU.
func (p *QEMUProber) CachedCapabilities() specs.QEMUCapabilities {
	if p == nil {
		return specs.QEMUCapabilities{}
	}
	p.mu.Lock()
	defer p.mu.Unlock()
	return p.cached
}

// RefreshPeriodically refreshes the cached capabilities periodically until ctx ends, so that they
// reflect QEMU upgrades.
func (p *QEMUProber) RefreshPeriodically(ctx context.Context) {
	const interval = 10 * time.Second
	timer := time.NewTimer(0)
	defer timer.Stop()
	for {
		select {
		case <-timer.C:
		case <-ctx.Done():
			return
		}
		_, _ = p.ProbeIfChanged() // a broken QEMU is reported when a guest starts
		timer.Reset(interval)
	}
}

func probeQEMU(program string, devices []string) (caps specs.QEMUCapabilities, err error) {
	ctx, cancel := context.WithTimeout(context.Background(), qemuProbeTimeout)
	defer cancel()
	list := func(option string) string {
		out, failed := exec.CommandContext(ctx, program, option, "help").Output()
		if failed != nil {
			err = errors.Join(err, fmt.Errorf("query QEMU's capabilities (%s %s help): %w", program, option, failed))
			return ""
		}
		return string(out)
	}
	machines := list("-machine")
	caps.Machines = parseMachines(machines)
	caps.DeprecatedMachines = parseDeprecatedMachines(machines)
	caps.SafeSATATrim = hasSafeSATATrim(infoText(ctx, program, "-version"))
	caps.ForcesTPMPPI = forcesTPMPPI(infoText(ctx, program, "-device", "tpm-tis,help"))
	caps.LacksFlushFilter = lacksFlushFilter(infoText(ctx, program, "-machine", "none", "-display", "none", "-drive", "format=help"))
	caps.Devices = parseDevices(list("-device"), devices)
	caps.CPUs = parseCPUModels(list("-cpu"))
	caps.TCG, _ = probeCPU(ctx, program, "tcg") // on failure, guests get BaselineCPU
	return caps, err
}

// parseMachines parses lines such as "pc-q35-7.0 Standard PC (Q35 + ICH9, 2009) (deprecated)".
func parseMachines(text string) (names []string) {
	var deprecated []string
	for line := range strings.Lines(text) {
		name, about, _ := strings.Cut(line, " ")
		switch {
		case !specs.MachineTypePattern.MatchString(name):
		case strings.Contains(about, "(deprecated)"):
			deprecated = append(deprecated, name)
		default:
			names = append(names, name)
		}
	}
	slices.SortFunc(names, specs.CompareMachineTypes)
	slices.SortFunc(deprecated, specs.CompareMachineTypes)
	return append(names, deprecated...)
}

// parseDevices parses lines such as `name "virtio-blk-pci", bus PCI, alias "virtio-blk"` and
// returns the wanted devices that it finds.
func parseDevices(text string, wanted []string) (names []string) {
	for line := range strings.Lines(text) {
		fields := strings.Split(line, `"`)
		if len(fields) > 2 && fields[0] == "name " && slices.Contains(wanted, fields[1]) {
			names = append(names, fields[1])
		}
	}
	return names
}

// parseCPUModels parses lines such as "Haswell (alias configured by machine type)", which older
// QEMU versions prefix with "x86 ". It ignores the feature list that follows the models.
func parseCPUModels(text string) (names []string) {
	text, _, _ = strings.Cut(text, "Recognized ")
	for line := range strings.Lines(text) {
		if fields := strings.Fields(strings.TrimPrefix(line, "x86 ")); len(fields) > 0 && fields[0] != "Available" {
			names = append(names, fields[0])
		}
	}
	return names
}

const (
	// VhostDevice is the vhost-net device, with which the kernel handles a NIC's packets without
	// QEMU.
	VhostDevice = "/dev/vhost-net"
	kvmDevice   = "/dev/kvm"
	// kernelRetryInterval is the delay before probing a device again that exists but does not work.
	kernelRetryInterval = time.Minute
)

// probeKernel adds the capabilities that depend on kernel modules, which may be loaded after the
// agent has started. The caller must hold probeMu.
func (p *QEMUProber) probeKernel(caps specs.QEMUCapabilities) specs.QEMUCapabilities {
	needKVM, needVhost := !caps.KVM.FeaturesKnown() && exists(kvmDevice), !caps.Vhost && exists(VhostDevice)
	if !needKVM && !needVhost || time.Since(p.lastKernelProbe) < kernelRetryInterval {
		return caps
	}
	p.lastKernelProbe = time.Now()
	if needKVM {
		ctx, cancel := context.WithTimeout(context.Background(), qemuProbeTimeout)
		defer cancel()
		caps.KVM, _ = probeCPU(ctx, p.program, "kvm") // on failure, guests get BaselineCPU
	}
	caps.Vhost = caps.Vhost || canOpen(VhostDevice)
	return caps
}

// HasVhost reports whether the kernel has vhost-net. It never waits for QEMU, so it is safe to call
// during a failover.
func (p *QEMUProber) HasVhost() bool {
	return p != nil && p.CachedCapabilities().Vhost && exists(VhostDevice) || canOpen(VhostDevice)
}

func exists(device string) bool {
	_, err := os.Stat(device)
	return err == nil
}

// canOpen reports whether a device can be opened. Opening it also makes the kernel load its module.
func canOpen(device string) bool {
	file, err := os.OpenFile(device, os.O_RDWR, 0)
	return err == nil && file.Close() == nil
}

const probeCommands = `{"execute":"qmp_capabilities"}
{"execute":"query-cpu-model-expansion","arguments":{"type":"static","model":{"name":"max"}}}
`

// hyperVProbeCommand lists the enlightenments that KVM has. If it fails, guests do without the probed ones.
const hyperVProbeCommand = `{"execute":"query-cpu-model-expansion","arguments":{"type":"full","model":{"name":"host","props":{"hv-passthrough":true}}}}
`

const quitCommand = `{"execute":"quit"}
`

// probeCPU starts QEMU without a machine and returns the CPU features that accel supports on this
// host.
func probeCPU(ctx context.Context, program, accel string) (specs.CPUSupport, error) {
	qemu := exec.CommandContext(ctx, program, "-machine", "none", "-accel", accel, "-nodefaults", "-no-user-config", "-display", "none", "-qmp", "stdio")
	commands := probeCommands
	if accel == "kvm" {
		commands += hyperVProbeCommand
	}
	qemu.Stdin = strings.NewReader(commands + quitCommand)
	var stderr bytes.Buffer
	qemu.Stderr = &stderr
	out, err := qemu.Output()
	if support := parseCPUSupport(out); support.FeaturesKnown() {
		if accel == "kvm" {
			support.PhysBits = PhysBits()
			support.Features = withoutUselessAVIC(support.Features, "/sys/module")
		}
		return support, nil
	} else if err == nil {
		err = errors.New("the answer has no CPU model")
	}
	return specs.CPUSupport{}, fmt.Errorf("ask QEMU for the CPU features of %s: %w: %s", accel, err, bytes.TrimSpace(stderr.Bytes()))
}

// parseCPUSupport extracts the expanded CPU model from the QMP replies.
func parseCPUSupport(replies []byte) (s specs.CPUSupport) {
	for line := range bytes.Lines(replies) {
		var reply struct {
			Return struct {
				Model struct{ Props map[string]any }
			}
		}
		err := json.Unmarshal(line, &reply)
		props := reply.Return.Model.Props
		if err != nil || props == nil {
			continue
		}
		s.Vendor, _ = props["vendor"].(string)
		for _, feature := range specs.TrackedCPUFeatures() {
			if props[feature] == true && !slices.Contains(s.Features, feature) {
				s.Features = append(s.Features, feature)
			}
		}
	}
	return s
}
