package vm

import (
	"fmt"
	"net"
	"net/netip"

	"vmctl/vm/specs"
)

// checkForwardPortFree parses a port forward and fails if its host port cannot be bound.
func checkForwardPortFree(text string) error {
	f, err := specs.ParsePortForward(text)
	if err != nil {
		return err
	}
	var bindErr error
	if f.Protocol == "udp" {
		conn, err := net.ListenUDP("udp", net.UDPAddrFromAddrPort(f.Host))
		if bindErr = err; err == nil {
			bindErr = conn.Close()
		}
	} else {
		listener, err := net.ListenTCP("tcp", net.TCPAddrFromAddrPort(netip.AddrPort(f.Host)))
		if bindErr = err; err == nil {
			bindErr = listener.Close()
		}
	}
	if bindErr != nil {
		return fmt.Errorf("port %s %v of the host cannot be forwarded: %w", f.Protocol, f.Host, bindErr)
	}
	return nil
}
