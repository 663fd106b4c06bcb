package network

import (
	"errors"
	"fmt"
	"net"
	"os"
	"slices"
	"strconv"

	"golang.org/x/sys/unix"
)

// TapWriter sends frames in the name of a guest, through the descriptor with which QEMU uses the
// tap. The frames therefore pass the NIC's filters, VLAN tagging and rate limit, and the bridge learns
// from them, whether or not the guest runs.
type TapWriter struct {
	tap string
	fd  int
}

// OpenTapWriter duplicates a process's descriptor of a tap.
func OpenTapWriter(pid int, tap string) (w *TapWriter, err error) {
	defer func() {
		if err != nil {
			err = fmt.Errorf("open tap %s of process %d: %w", tap, pid, err)
		}
	}()
	pidfd, err := unix.PidfdOpen(pid, 0)
	if err != nil {
		return nil, err
	}
	defer unix.Close(pidfd)
	dir := fmt.Sprintf("/proc/%d/fd/", pid)
	entries, err := os.ReadDir(dir)
	if err != nil {
		return nil, err
	}
	for _, entry := range entries {
		if target, _ := os.Readlink(dir + entry.Name()); target != "/dev/net/tun" {
			continue
		}
		number, _ := strconv.Atoi(entry.Name())
		fd, err := unix.PidfdGetfd(pidfd, number, 0)
		if err != nil {
			return nil, err
		}
		var request unix.Ifreq
		if unix.IoctlIfreq(fd, unix.TUNGETIFF, &request) == nil && request.Name() == tap {
			return &TapWriter{tap: tap, fd: fd}, nil
		}
		_ = unix.Close(fd)
	}
	return nil, errors.New("the process does not use it")
}

// Write sends an Ethernet frame. vnetHeader is the virtio-net header that describes the frame's
// offloads, or empty if it uses none.
func (w *TapWriter) Write(vnetHeader, frame []byte) error {
	size, err := w.vnetHeaderSize()
	if err == nil {
		header := make([]byte, size) // the lengths differ only in fields that the kernel ignores
		copy(header, vnetHeader)
		_, err = unix.Write(w.fd, append(header, frame...))
	}
	if err != nil {
		return fmt.Errorf("send a frame through tap %s: %w", w.tap, err)
	}
	return nil
}

// vnetHeaderSize returns the header length that QEMU has set for the tap.
func (w *TapWriter) vnetHeaderSize() (int, error) {
	var request unix.Ifreq
	if err := unix.IoctlIfreq(w.fd, unix.TUNGETIFF, &request); err != nil || request.Uint16()&unix.IFF_VNET_HDR == 0 {
		return 0, err
	}
	size, err := unix.IoctlGetUint32(w.fd, unix.TUNGETVNETHDRSZ)
	return int(size), err
}

// Close closes the duplicate descriptor.
func (w *TapWriter) Close() error { return unix.Close(w.fd) }

// BuildAnnouncement returns a frame from which switches learn the location of a MAC address. Like
// QEMU's announcement it is a RARP request, which needs no IP address.
func BuildAnnouncement(source net.HardwareAddr) []byte {
	const minFrameSize = 60
	broadcast, noAddress := []byte{0xff, 0xff, 0xff, 0xff, 0xff, 0xff}, make([]byte, 4)
	request := []byte{0x80, 0x35, 0, 1, 8, 0, 6, 4, 0, 3} // RARP; Ethernet and IPv4, and their address lengths; request
	data := slices.Concat(broadcast, source, request, source, noAddress, source, noAddress)
	return append(data, make([]byte, max(minFrameSize-len(data), 0))...)
}
