package qmp

import (
	"fmt"
	"io"
	"os"
	"time"

	"golang.org/x/sys/unix"
)

// drainTimeout is how long the reader keeps reading after a write fails, to receive what QEMU sent
// last, such as the reply to "quit".
const drainTimeout = time.Second

// packet is an encoded command with its optional file. The writer closes the file.
type packet struct {
	call *call
	body string
	file *os.File
}

// writeLoop is the only writer of the connection after the handshake. Callers do not write
// themselves, because a partly written command cannot be withdrawn when a context ends.
func (c *Client) writeLoop() {
	for {
		select {
		case p := <-c.out:
			if err := c.send(p); err != nil {
				c.log.Debug("sending to QEMU failed", "error", err)
				_ = c.conn.SetReadDeadline(time.Now().Add(drainTimeout))
				return
			}
		case <-c.done:
			return
		}
	}
}

func (c *Client) send(p packet) error {
	if p.file != nil {
		defer p.file.Close()
	}
	withdrawal, text := c.frame(p)
	if withdrawal != "" {
		if _, err := io.WriteString(c.conn, withdrawal); err != nil {
			return err
		}
	}
	body := []byte(text)
	if p.file != nil {
		// Send the file with the first bytes, so that QEMU has it before the command is complete.
		n, _, err := c.conn.WriteMsgUnix(body, unix.UnixRights(int(p.file.Fd())), nil)
		if err != nil {
			return err
		}
		body = body[n:]
	}
	if len(body) == 0 {
		return nil
	}
	_, err := c.conn.Write(body)
	return err
}

// duplicate returns a duplicate of f without changing f's flags. File.Fd would put the caller's
// file into blocking mode.
func duplicate(f *os.File) (*os.File, error) {
	raw, err := f.SyscallConn()
	if err != nil {
		return nil, fmt.Errorf("file to pass: %w", err)
	}
	fd := -1
	var dupErr error
	if err := raw.Control(func(old uintptr) {
		fd, dupErr = unix.FcntlInt(old, unix.F_DUPFD_CLOEXEC, 0)
	}); err != nil {
		return nil, fmt.Errorf("file to pass: %w", err)
	}
	if dupErr != nil {
		return nil, fmt.Errorf("file to pass: %w", dupErr)
	}
	return os.NewFile(uintptr(fd), f.Name()), nil
}
