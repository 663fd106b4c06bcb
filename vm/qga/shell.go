package qga

import "context"

// Shell has a Linux guest begin a script as root.
func (c *Client) Shell(ctx context.Context, script string) (pid int64, err error) {
	var began struct{ PID int64 }
	err = c.execute(ctx, "guest-exec", map[string]any{"path": "/bin/sh", "arg": []string{"-c", script}, "capture-output": true}, &began)
	return began.PID, err
}

// Ended says whether it has, and then what it wrote.
func (c *Client) Ended(ctx context.Context, pid int64) (said []byte, ended bool, err error) {
	var status struct {
		Exited bool
		Out    []byte `json:"out-data"`
	}
	err = c.execute(ctx, "guest-exec-status", map[string]any{"pid": pid}, &status)
	return status.Out, status.Exited, err
}
