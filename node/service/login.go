package service

import (
	"context"
	"regexp"

	"vmctl/node/api"
	"vmctl/vm"
)

// loginPrompt matches getty's prompt, with or without a host name.
var loginPrompt = regexp.MustCompile(`(?m)^(\S+ )?login: `)

// LoginStatus implements api.LoginProber.
func (c *GuestCommands) LoginStatus(ctx context.Context, guestName string) (status api.LoginStatus, err error) {
	g, err := c.OwnedGuest(guestName)
	if err != nil {
		return status, err
	}
	v, m := c.view(ctx, g), g.State().Machine()
	if m == nil || v.State != string(vm.StateRunning) {
		return api.LoginStatus{Reason: "it is " + v.State}, nil
	}
	status.Prompt = loginPrompt.Match(g.Layout.SerialOutputSinceBoot())
	if endpoint := g.Spec().SSHEndpoint(v.Addresses, true); endpoint == "" {
		status.Reason = "its address is not known yet"
	} else if status.SSH = vm.AnswersSSH(ctx, endpoint); !status.SSH {
		status.Reason = "no SSH server answers at " + endpoint
	}
	return status, nil
}
