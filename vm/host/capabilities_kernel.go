package host

import (
	"context"
	"os"
	"time"

	"vmctl/vm/specs"
)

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
