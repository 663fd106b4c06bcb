package vm

import "fmt"

// Values of Spec.Display.
const (
	DisplayNone = "none"
	// DisplayVNC is QEMU's standard VGA, shown by VNC on a unix socket: no port
	// of the host is opened.
	DisplayVNC = "vnc"
)

// videoMemory is what the VGA has. It holds 1920x1200 in true colour.
const videoMemory = 16 * MiB

// videoDevice is the VGA's id.
const videoDevice = "vga0"

// screenROMName has the vendor and the model of QEMU's standard VGA.
const screenROMName = "pci1234,1111.rom"

// videoBlock is QEMU's name, in a state, of the VGA's memory.
var videoBlock = fmt.Sprintf("0000:00:%02x.0/vga.vram", slotVGA)

// VideoMemory is the memory of the guest's screen. It is QEMU's own, and no part
// of the guest's RAM.
func (s Spec) VideoMemory() Size {
	if s.Display == DisplayVNC {
		return videoMemory
	}
	return 0
}

// MemoryFile is the size of the guest's memory file: its RAM, which QEMU maps,
// and behind that a copy of the screen's memory as of the last checkpoint.
func (s Spec) MemoryFile() Size { return s.RAM().Add(s.VideoMemory()) }

func displayArguments(s Spec, l Layout, h Host, o Options) []string {
	if s.Display != DisplayVNC {
		return nil
	}
	line := []string{
		"-vnc", "unix:" + escape(l.VNC()),
		"-device", device(deviceVGA, videoDevice, slotVGA) + fmt.Sprintf(",vgamem_mb=%d", videoMemory/MiB),
	}
	if o.Incoming && h.ScreenROM != "" {
		// From 8.1 on QEMU takes the VGA's ROM from the state, which holds none: the
		// guest would have no screen after its next reboot. The firmware looks for a
		// file of this name before it looks at the device.
		line = append(line, "-fw_cfg", "name="+escape(screenROMName)+",file="+escape(h.ScreenROM))
	}
	return line
}
