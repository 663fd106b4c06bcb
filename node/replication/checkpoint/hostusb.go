package checkpoint

import (
	"bytes"
	"context"
	"errors"
	"time"

	"vmctl/vm"
)

// hostUSBMachine is a Machine that can have USB devices of the host. Their transfers complete, and are written
// to guest memory, even while the guest is paused.
type hostUSBMachine interface {
	HasHostUSB() bool
	DetachHostUSB(context.Context) error
}

func (p *Protector) hostUSB() (hostUSBMachine, bool) {
	m, ok := p.config.Machine.(hostUSBMachine)
	return m, ok && m.HasHostUSB()
}

// captureUntilUSBIdle copies memory until no USB transfer completes meanwhile. Otherwise the xHCI's state could
// disagree with its event ring in memory, and the resumed guest would lose the controller. The loop ends because a
// paused guest queues no new transfers.
func (p *Protector) captureUntilUSBIdle(ctx context.Context, captured *capturedState) (err error) {
	if p.config.Connections != nil {
		captured.Connections = p.config.Connections()
	}
	var before []byte
	for copied := false; ; copied = true {
		began := time.Now()
		if captured.DeviceState, err = p.config.Machine.SaveDevices(ctx); err != nil {
			return err
		}
		captured.deviceTime += time.Since(began)
		controller := vm.HostUSBControllerState(captured.DeviceState)
		if controller == nil {
			return errors.New("QEMU's device state lacks the USB controller")
		}
		if copied && bytes.Equal(controller, before) {
			break
		}
		before = controller
		stats, err := p.captureMemory(ctx, captured)
		if captured.memory = captured.memory.Plus(stats); err != nil {
			return err
		}
	}
	if captured.captureDisks == nil {
		return nil
	}
	return captured.captureDisks(ctx)
}
