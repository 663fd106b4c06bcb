package qga

import "context"

// StartShell starts a shell script as root in a Linux guest and returns its pid.
func (c *Client) Shell(ctx context.Context, script string) (pid int64, err error) {
	var began struct{ PID int64 }
	err = c.execute(ctx, "guest-exec", map[string]any{"path": "/bin/sh", "arg": []string{"-c", script}, "capture-output": true}, &began)
	return began.PID, err
}

// ShellStatus reports whether a script started by StartShell has exited and, if so, returns its
// standard output.
func (c *Client) Ended(ctx context.Context, pid int64) (said []byte, ended bool, err error) {
	var status struct {
		Exited bool
		Out    []byte `json:"out-data"`
	}
	err = c.execute(ctx, "guest-exec-status", map[string]any{"pid": pid}, &status)
	return status.Out, status.Exited, err
}
