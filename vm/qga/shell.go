package qga

import "context"

// StartShell starts a shell script as root in a Linux guest and returns its pid.
func (c *Client) StartShell(ctx context.Context, script string) (pid int64, err error) {
	var started struct{ PID int64 }
	err = c.execute(ctx, "guest-exec", map[string]any{"path": "/bin/sh", "arg": []string{"-c", script}, "capture-output": true}, &started)
	return started.PID, err
}

// ShellStatus reports whether a script started by StartShell has exited and, if so, returns its
// standard output.
func (c *Client) ShellStatus(ctx context.Context, pid int64) (output []byte, exited bool, err error) {
	var status struct {
		Exited bool
		Out    []byte `json:"out-data"`
	}
	err = c.execute(ctx, "guest-exec-status", map[string]any{"pid": pid}, &status)
	return status.Out, status.Exited, err
}
