package vm

import (
	"context"
	"io"
	"net"
	"strings"
	"time"
)

const sshProbeTimeout = 2 * time.Second

// SSHEndpoint returns the HOST:PORT of the guest's SSH server, or "". A forwarded port counts only on the owner.
func (s Spec) SSHEndpoint(guestAddresses []string, onOwner bool) string {
	for _, n := range s.NICs {
		for _, text := range n.Forward {
			if f, err := parsePortForward(text); err == nil && f.Protocol == "tcp" && f.Guest == 22 && onOwner {
				return strings.Replace(f.Host.String(), "0.0.0.0", "127.0.0.1", 1)
			}
		}
	}
	if len(guestAddresses) == 0 {
		return ""
	}
	return net.JoinHostPort(guestAddresses[0], "22")
}

// AnswersSSH reports whether an SSH server sends its greeting. An open port proves nothing, because QEMU's user
// networking accepts connections before the guest does.
func AnswersSSH(ctx context.Context, endpoint string) bool {
	ctx, cancel := context.WithTimeout(ctx, sshProbeTimeout)
	defer cancel()
	conn, err := new(net.Dialer).DialContext(ctx, "tcp", endpoint)
	if err != nil {
		return false
	}
	defer conn.Close()
	defer context.AfterFunc(ctx, func() { conn.Close() })()
	greeting := make([]byte, len("SSH-"))
	_, _ = io.ReadFull(conn, greeting)
	return string(greeting) == "SSH-"
}
