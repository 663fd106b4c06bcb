package hostdev

import (
	"errors"
	"fmt"
	"io"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"golang.org/x/sys/unix"
)

func FuzzParse(f *testing.F) {
	for text, want := range map[string]string{
		"usb:04B8:0x0202": "usb:04b8:0202", "usb:04b8:0202,serial=A 1,b": "usb:04b8:0202,serial=A 1,b",
		"pci:01:00.1": "pci:0000:01:00.1", "tcp:[::1]:4001": "tcp:[::1]:4001",
		"usb:4b8:202": "", "usb:04b8:0202,port=../x": "", "pci:*": "", "serial:ttyS0": "", "tcp:host": "", "tcp::0": "", "/dev/ttyS0": "",
	} {
		f.Add(text)
		if l, err := Parse(text); (err != nil) != (want == "") || err == nil && l.String() != want {
			f.Errorf("%s: got %v, %v", text, l, err)
		}
	}
	f.Fuzz(func(t *testing.T, text string) {
		if l, err := Parse(text); err == nil {
			if again, err := Parse(l.String()); again != l {
				t.Errorf("%q became %v, then %v, %v", text, l, again, err)
			}
		}
	})
}

// fakeHost builds a sysfs from lines of the form PATH=CONTENT and LINK>TARGET.
func fakeHost(t *testing.T, lines string) Host {
	h := Host{Root: t.TempDir()}
	for line := range strings.FieldsSeq(lines) {
		at := strings.IndexAny(line, "=>")
		path := filepath.Join(h.Root, "sys", line[:at])
		err := os.MkdirAll(filepath.Dir(path), 0o755)
		if err == nil && line[at] == '=' {
			err = os.WriteFile(path, []byte(line[at+1:]+"\n"), 0o644)
		} else if err == nil {
			err = os.Symlink(filepath.Join(h.Root, "sys", line[at+1:]), path)
		}
		if err != nil {
			t.Fatal(err)
		}
	}
	return h
}

func TestFind(t *testing.T) {
	var tree strings.Builder
	for i, d := range [][3]string{{"1-1", "0202", "A"}, {"1-2.3", "0202", "B"}, {"1-4", "0202", "B"}, {"1-5", "8153", ""}} {
		fmt.Fprintf(&tree, " %[1]s/idVendor=04b8 %[1]s/idProduct=%[2]s %[1]s/serial=%[3]s %[1]s/busnum=1 %[1]s/devnum=%[4]d",
			"bus/usb/devices/"+d[0], d[1], d[2], i+2)
	}
	h := fakeHost(t, tree.String()+strings.ReplaceAll(`
		bus/usb/devices/1-5/net/eth1/subsystem>class/net bus/usb/devices/1-5/net/eth1/flags=0x1003
		@01:00.0/iommu_group>groups/7 @01:00.1/iommu_group>groups/7 @01:00.1/driver>snd_hda_intel @02:00.0/class=0x020000
		groups/7/devices/0000:01:00.0>@01:00.0 groups/7/devices/0000:01:00.1>@01:00.1`, "@", "bus/pci/devices/0000:"))
	for text, want := range map[string]string{
		"usb:04b8:0202":            "use usb:04b8:0202,serial=A or usb:04b8:0202,port=1-2.3 or usb:04b8:0202,port=1-4",
		"usb:04b8:0202,serial=A":   "/dev/bus/usb/001/002] <nil>",
		"usb:04b8:0202,port=1-2.3": "/dev/bus/usb/001/003] <nil>",
		"usb:04b8:0202,serial=C":   "not plugged in",
		"usb:04b8:8153":            "the host uses its NIC eth1",
		"pci:01:00.0":              "pass all functions with pci:0000:01:00",
		"pci:01:00":                "0000:01:00.1] <nil>",
		"pci:02:00.0":              "no IOMMU",
		"serial:/dev/null":         "not a serial port",
	} {
		l, _ := Parse(text)
		if d, err := h.Find(l); !strings.Contains(fmt.Sprint(d.Paths, " ", err), want) {
			t.Errorf("%s: got %v, %v; want %s", text, d.Paths, err, want)
		}
	}
}

func TestLockedSerialPortDoesNotEcho(t *testing.T) {
	must := func(_ any, err error) {
		if t.Helper(); err != nil {
			t.Fatal(err)
		}
	}
	device, err := os.OpenFile("/dev/ptmx", os.O_RDWR|unix.O_NOCTTY, 0)
	must(nil, err)
	defer device.Close()
	number, err := unix.IoctlGetInt(int(device.Fd()), unix.TIOCGPTN)
	must(nil, errors.Join(err, unix.IoctlSetPointerInt(int(device.Fd()), unix.TIOCSPTLCK, 0)))
	port, err := Device{Paths: []string{fmt.Sprint("/dev/pts/", number)}}.Open(t.Context())
	must(nil, err)
	defer port.Close()
	must(nil, LockSerial(port))
	got := make([]byte, 3)
	for _, direction := range []struct {
		from, to *os.File
		text     string
	}{{device, port, "1g\r"}, {port, device, "ok\n"}} {
		must(direction.from.WriteString(direction.text))
		if must(io.ReadFull(direction.to, got)); string(got) != direction.text {
			t.Errorf("sent %q, received %q", direction.text, got)
		}
	}
}
