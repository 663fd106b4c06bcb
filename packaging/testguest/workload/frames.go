package main

import (
	"fmt"
	"net"
	"os/exec"

	"golang.org/x/sys/unix"

	"vmctl/packaging/testguest/work"
)

// sendFrames sends the test frames of one kind through the named NIC.
func sendFrames(nic, kind string) error {
	if out, err := exec.Command("/bin/busybox", "ip", "link", "set", nic, "up", "mtu", "9000").CombinedOutput(); err != nil {
		return fmt.Errorf("prepare %s: %w: %s", nic, err, out)
	}
	link, err := net.InterfaceByName(nic)
	if err != nil {
		return err
	}
	fd, err := unix.Socket(unix.AF_PACKET, unix.SOCK_RAW|unix.SOCK_CLOEXEC, 0)
	if err != nil {
		return err
	}
	defer unix.Close(fd)
	to := unix.SockaddrLinklayer{Ifindex: link.Index}
	for n := range work.TestFramesPerKind {
		if err := unix.Sendto(fd, work.BuildEthernetFrame(kind, n, link.HardwareAddr), 0, &to); err != nil {
			return fmt.Errorf("send frame %d out of %s: %w", n, nic, err)
		}
	}
	return nil
}
