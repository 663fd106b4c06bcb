package host

import (
	"context"
	"os"
	"time"
)

const (
	// VhostDevice is the vhost-net device, with which the kernel handles a NIC's packets without
	// QEMU.
	VhostDevice = "/dev/vhost-net"
	kvmDevice   = "/dev/kvm"
	// kernelRetryInterval is the delay before probing a device again that exists but does not work.
	kernelRetry = time.Minute
)

// probeKernel adds the capabilities that depend on kernel modules, which may be loaded after the
// agent has started. The caller must hold probeMu.
func (o *Asker) askKernel(offer QEMU) QEMU {
	askKVM, askVhost := !offer.KVM.Known() && exists(kvmDevice), !offer.Vhost && exists(VhostDevice)
	if !askKVM && !askVhost || time.Since(o.kernel) < kernelRetry {
		return offer
	}
	o.kernel = time.Now()
	if askKVM {
		ctx, cancel := context.WithTimeout(context.Background(), askBound)
		defer cancel()
		offer.KVM, _ = Probe(ctx, o.program, "kvm") // on failure, guests get BaselineCPU
	}
	offer.Vhost = offer.Vhost || opens(VhostDevice)
	return offer
}

// HasVhost reports whether the kernel has vhost-net. It never waits for QEMU, so it is safe to call
// during a failover.
func (o *Asker) HasVhost() bool {
	return o != nil && o.Known().Vhost && exists(VhostDevice) || opens(VhostDevice)
}

func exists(device string) bool {
	_, err := os.Stat(device)
	return err == nil
}

// canOpen reports whether a device can be opened. Opening it also makes the kernel load its module.
func opens(device string) bool {
	file, err := os.OpenFile(device, os.O_RDWR, 0)
	return err == nil && file.Close() == nil
}
