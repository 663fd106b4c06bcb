package hostdev

import (
	"context"
	"fmt"
	"net"
	"net/netip"
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"strings"

	"golang.org/x/sys/unix"
)

// Adopt duplicates the descriptor through which a process uses a serial port or server. It returns nil if the
// process has none.
func (d Device) Adopt(ctx context.Context, pid int) *os.File {
	pidfd, err := unix.PidfdOpen(pid, 0)
	if err != nil {
		return nil
	}
	defer unix.Close(pidfd)
	node, _ := os.Stat(d.Paths[0])
	dir := fmt.Sprintf("/proc/%d/fd/", pid)
	entries, _ := os.ReadDir(dir)
	for _, entry := range entries {
		// Other descriptors are not even examined, because stat blocks on a disk whose NFS server is away.
		target, _ := os.Readlink(dir + entry.Name())
		if d.Location.TCP && !strings.HasPrefix(target, "socket:") || !d.Location.TCP && filepath.Base(target) != filepath.Base(resolve(d.Paths[0])) {
			continue
		}
		number, _ := strconv.Atoi(entry.Name())
		fd, err := unix.PidfdGetfd(pidfd, number, 0)
		if err != nil {
			continue
		}
		file := os.NewFile(uintptr(fd), d.Paths[0])
		if info, _ := file.Stat(); os.SameFile(info, node) || d.Location.TCP && isConnectedTo(ctx, fd, d.Location.Address) {
			return file
		}
		file.Close()
	}
	return nil
}

func isConnectedTo(ctx context.Context, fd int, address string) bool {
	var ip netip.Addr
	var port int
	switch peer, _ := unix.Getpeername(fd); peer := peer.(type) {
	case *unix.SockaddrInet4:
		ip, port = netip.AddrFrom4(peer.Addr), peer.Port
	case *unix.SockaddrInet6:
		ip, port = netip.AddrFrom16(peer.Addr), peer.Port
	}
	host, wantedPort, _ := net.SplitHostPort(address)
	if strconv.Itoa(port) != wantedPort {
		return false
	}
	ctx, cancel := context.WithTimeout(ctx, dialTimeout)
	defer cancel()
	addresses, _ := net.DefaultResolver.LookupNetIP(ctx, "ip", host)
	return slices.ContainsFunc(addresses, func(a netip.Addr) bool { return a.Unmap().WithZone("") == ip.Unmap() })
}
