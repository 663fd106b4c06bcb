package host

import (
	"context"
	"os"
	"time"
)

const (
	// VhostDevice lets the kernel move a NIC's packets without QEMU.
	VhostDevice = "/dev/vhost-net"
	kvmDevice   = "/dev/kvm"
	// kernelRetry is how long a device that exists but does not work is left alone.
	kernelRetry = time.Minute
)

// askKernel adds what depends on kernel modules, which may be loaded after the agent has started.
// The caller holds o.asking.
func (o *Asker) askKernel(offer QEMU) QEMU {
	askKVM, askVhost := !offer.KVM.Known() && exists(kvmDevice), !offer.Vhost && exists(VhostDevice)
	if !askKVM && !askVhost || time.Since(o.kernel) < kernelRetry {
		return offer
	}
	o.kernel = time.Now()
	if askKVM {
		ctx, cancel := context.WithTimeout(context.Background(), askBound)
		defer cancel()
		offer.KVM, _ = Probe(ctx, o.program, "kvm") // guests get the baseline then
	}
	offer.Vhost = offer.Vhost || opens(VhostDevice)
	return offer
}

// HasVhost reports whether the kernel has vhost-net. It never waits for a QEMU, so a failover may ask.
func (o *Asker) HasVhost() bool {
	return o != nil && o.Known().Vhost && exists(VhostDevice) || opens(VhostDevice)
}

func exists(device string) bool {
	_, err := os.Stat(device)
	return err == nil
}

// opens also has the kernel load the device's module.
func opens(device string) bool {
	file, err := os.OpenFile(device, os.O_RDWR, 0)
	return err == nil && file.Close() == nil
}
