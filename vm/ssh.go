package vm

import (
	"context"
	"io"
	"net"
	"time"
)

const sshProbeTimeout = 2 * time.Second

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
