package cli

import (
	"context"
	"fmt"
	"text/tabwriter"
	"time"

	"github.com/urfave/cli/v2"

	"vmctl/node/api"
	"vmctl/node/task"
)

const (
	defaultLoginTimeout = 5 * time.Minute
	loginPollInterval   = time.Second
)

// awaitLogin polls until ready accepts the guest's login status. It waits through a boot or a failover, but not for
// a guest that nobody has started.
func awaitLogin(c *cli.Context, name string, timeout time.Duration, ready func(api.VM, api.LoginStatus) bool) (v api.VM, err error) {
	agent := agentClient(c)
	defer agent.Close()
	for end := time.Now().Add(timeout); ; task.Sleep(c.Context, loginPollInterval) {
		if v, err = pollGuest(c.Context, agent, name, v); err != nil {
			return v, err
		}
		ctx, cancel := context.WithTimeout(c.Context, pollTimeout)
		status, err := agent.LoginStatus(ctx, name)
		if cancel(); err != nil {
			status.Reason = api.AsError(err).Message
		}
		switch {
		case v.Template:
			return v, templateWaitError(v.Name)
		case !v.Run && v.State == "stopped":
			return v, api.Errorf(api.Conflict, "log in to %s: it is stopped", v.Name).WithHint("Start it with `vmctl vm start %s`.", v.Name)
		case v.State != "" && ready(v, status):
			return v, nil
		case !time.Now().Before(end):
			return v, api.Errorf(api.Failed, "%s accepts no login after %v: %s", v.Name, timeout, status.Reason).WithHint("See `vmctl vm logs %s`.", v.Name)
		}
	}
}

func vmWaitForLogin(c *cli.Context, name string, timeout time.Duration) error {
	var how string
	v, err := awaitLogin(c, name, timeout, func(_ api.VM, status api.LoginStatus) bool {
		how = ifElse(status.SSH, "over SSH", "on its serial console")
		return status.SSH || status.Prompt
	})
	if err != nil {
		return err
	}
	return printResult(c, v, func(w *tabwriter.Writer) { fmt.Fprintf(w, "%s accepts a login %s\n", v.Name, how) })
}
