package vm

import "fmt"

// Values of Spec.Display.
const (
	DisplayNone = "none"
	// DisplayVNC is QEMU's standard VGA, served by VNC on a unix socket. No TCP port is opened.
	DisplayVNC = "vnc"
)

// videoMemory is the size of the VGA's memory, enough for 1920x1200 in true colour.
const videoMemory = 16 * MiB

// videoDevice is the VGA's device ID.
const videoDevice = "vga0"

// vgaROMName is the fw_cfg name of the option ROM, formed from the PCI vendor and device ID of
// QEMU's standard VGA.
const vgaROMName = "pci1234,1111.rom"

// videoBlock is the name of the VGA's RAM block in a migration stream.
var videoBlock = fmt.Sprintf("0000:00:%02x.0/vga.vram", slotVGA)

// VideoMemory returns the size of the guest's video memory, which QEMU allocates separately from
// guest RAM.
func (s Spec) VideoMemory() Size {
	if s.Display == DisplayVNC {
		return videoMemory
	}
	return 0
}

// MemoryFileSize returns the size of the file that backs the guest's RAM. After the RAM, which QEMU
// maps, the file holds a copy of the video memory as of the last checkpoint.
func (s Spec) MemoryFileSize() Size { return s.RAMSize().Add(s.VideoMemory()) }

func displayArguments(s Spec, l Layout, h Host, o StartOptions) []string {
	if s.Display != DisplayVNC {
		return nil
	}
	line := []string{
		"-vnc", "unix:" + escapeOption(l.VNCSocket()),
		"-device", rootBusDevice(deviceVGA, videoDevice, slotVGA) + fmt.Sprintf(",vgamem_mb=%d", videoMemory/MiB),
	}
	if o.Incoming && h.VGAROM != "" {
		// Supply the VGA ROM through fw_cfg, where the firmware looks first. Since 8.1, an incoming
		// QEMU expects the device's ROM in the migration stream. A saved device state has no ROMs,
		// so the guest would have no display after its next reboot.
		line = append(line, "-fw_cfg", "name="+escapeOption(vgaROMName)+",file="+escapeOption(h.VGAROM))
	}
	return line
}
