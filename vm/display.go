package vm

import (
	"fmt"

	"vmctl/vm/specs"
)

// videoDevice is the VGA's device ID.
const videoDevice = "vga0"

// vgaROMName is the fw_cfg name of the option ROM, formed from the PCI vendor and device ID of
// QEMU's standard VGA.
const vgaROMName = "pci1234,1111.rom"

// videoBlock is the name of the VGA's RAM block in a migration stream.
var videoBlock = fmt.Sprintf("0000:00:%02x.0/vga.vram", slotVGA)

func displayArguments(s specs.Spec, l Layout, h Host, o StartOptions) []string {
	if s.Display != specs.DisplayVNC {
		return nil
	}
	line := []string{
		"-vnc", "unix:" + escapeOption(l.VNCSocket()),
		"-device", rootBusDevice(specs.DriverVGA, videoDevice, slotVGA) + fmt.Sprintf(",vgamem_mb=%d", s.VideoMemory()/specs.MiB),
	}
	if o.Incoming && h.VGAROM != "" {
		// Supply the VGA ROM through fw_cfg, where the firmware looks first. Since 8.1, an incoming
		// QEMU expects the device's ROM in the migration stream. A saved device state has no ROMs,
		// so the guest would have no display after its next reboot.
		line = append(line, "-fw_cfg", "name="+escapeOption(vgaROMName)+",file="+escapeOption(h.VGAROM))
	}
	return line
}
