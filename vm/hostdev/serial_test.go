package hostdev

import (
	"errors"
	"fmt"
	"io"
	"os"
	"testing"

	"golang.org/x/sys/unix"
)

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
