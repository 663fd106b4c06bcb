package guests

import (
	"cmp"
	"context"
	"encoding/base64"
	"fmt"

	"vmctl/node/api"
	"vmctl/node/events"
	"vmctl/node/guest"
	"vmctl/node/service"
	"vmctl/node/state"
	"vmctl/vm"
	"vmctl/vm/qga"
)

// Executor runs programs in guests through their guest agents.
type Executor struct{ service.Base }

// Exec runs a program in a guest. It is no operation, so a long program delays neither a migration nor a backup.
func (e Executor) Exec(ctx context.Context, guestName string, options api.ExecOptions) (api.ExecResult, error) {
	stdin, err := options.Stdin()
	err = cmp.Or(options.Check(), err)
	if err != nil {
		return api.ExecResult{}, service.Prefixed("run a program in "+guestName, err)
	}

	g, err := e.OwnedGuest(guestName)
	if err != nil {
		return api.ExecResult{}, err
	}
	m, err := machineForExec(ctx, g)
	if err != nil {
		return api.ExecResult{}, err
	}

	attempt := fmt.Sprintf("run %.100q in %s", options.Command[0], g.Name())
	started, err := startProgram(ctx, g, m, options.Command, stdin)
	if isRefusal(err) {
		return api.ExecResult{}, api.Errorf(api.Failed, "%s: %v", attempt, err).
			WithHint("The program must exist in the guest, whose agent must allow guest-exec. For a shell's syntax, use sh -c or cmd /c.")
	}
	if err != nil {
		return api.ExecResult{}, api.Errorf(api.Unreachable, "%s: %v", attempt, err).
			WithHint("The guest needs a running qemu-guest-agent; see `vmctl vm show %s`.", g.Name())
	}

	timeout := cmp.Or(service.Seconds(options.TimeoutSeconds), api.DefaultExecTimeout)
	ctx, cancel := context.WithTimeoutCause(ctx, timeout, fmt.Errorf("it has not ended within %v (--timeout)", timeout))
	defer cancel()
	status, err := started.wait(ctx)
	if err != nil {
		return api.ExecResult{}, api.Errorf(api.Failed, "%s: %.400s", attempt, err.Error()).
			WithHint("The program has started, and may still run as process %d of the guest.", started.pid)
	}

	result := execResult(status)
	text := fmt.Sprintf("%.100q has ended in %s with exit code %d", options.Command[0], g.Name(), result.ExitCode)
	e.Journal.Record(events.Info, "guest-exec", g.Name(), text)
	return result, nil
}

// machineForExec returns the guest's QEMU if its guest agent could answer.
func machineForExec(ctx context.Context, g *guest.Guest) (*state.Machine, error) {
	m := g.State().Machine()
	if m == nil {
		return nil, api.Errorf(api.Conflict, "run a program in %s: it does not run", g.Name()).WithHint("Start it with `vmctl vm start %s`.", g.Name())
	}
	if err := g.RefuseIf(ctx, "run a program in", guest.Frozen); err != nil {
		return nil, err
	}

	runState, err := guest.EffectiveRunState(ctx, m)
	if err == nil && runState != vm.StateRunning {
		err = api.Errorf(api.Conflict, "run a program in %s: it is %s", g.Name(), runState).WithHint("See `vmctl vm show %s`.", g.Name())
	}
	return m, err
}

// signalExitBase is what a shell adds to the number of a fatal signal.
const signalExitBase = 128

func execResult(status qga.ExecStatus) api.ExecResult {
	result := api.ExecResult{
		ExitCode:     status.ExitCode,
		StdoutBase64: base64.StdEncoding.EncodeToString(status.Stdout),
		StderrBase64: base64.StdEncoding.EncodeToString(status.Stderr),
		Truncated:    status.StdoutTruncated || status.StderrTruncated,
	}
	switch {
	case status.Signal > 0 && status.Signal < signalExitBase:
		result.ExitCode = signalExitBase + status.Signal
	case status.Signal != 0: // an exception of Windows, such as 0xC0000005
		result.ExitCode = status.Signal
	}
	return result
}
