package events

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"log/slog"
	"os"
	"os/exec"
	"strconv"
	"strings"
	"syscall"
	"time"
)

const (
	maxHookOutput = 4096 // how much of a program's output is logged
	hookWaitDelay = time.Second
)

// hook is a sender that runs a program for each delivery.
type hook struct {
	path    string
	timeout time.Duration
	log     *slog.Logger
}

func newHook(t NotifyTarget, log *slog.Logger) (*hook, error) {
	info, err := os.Stat(t.Exec)
	if err != nil {
		return nil, fmt.Errorf("find the program: %w", err)
	}
	if !info.Mode().IsRegular() || info.Mode().Perm()&0o111 == 0 {
		return nil, fmt.Errorf("%s is not executable; run: chmod +x %s", t.Exec, t.Exec)
	}
	return &hook{path: t.Exec, timeout: t.timeout(), log: log}, nil
}

func (h *hook) name() string { return "exec " + h.path }

// send runs the program, and fails only if the program could not be started. A program that ran
// must not be retried, because it has received the event and may have acted on it.
func (h *hook) send(ctx context.Context, d NotificationPayload) error {
	err := h.test(ctx, d)
	if errors.Is(err, errProgram) {
		return nil
	}
	return err
}

// errProgram means that the program ran and failed.
var errProgram = errors.New("the program failed")

// test runs the program. Unlike send, test also returns an error if the program fails.
func (h *hook) test(ctx context.Context, d NotificationPayload) error {
	body, err := json.Marshal(d)
	if err != nil {
		return fmt.Errorf("%w: %w", errRefused, err)
	}
	runCtx, cancel := context.WithTimeout(ctx, h.timeout)
	defer cancel()
	cmd := exec.CommandContext(runCtx, h.path)
	output := &cappedOutput{}
	cmd.Dir, cmd.Env = "/", hookEnv(d)
	cmd.Stdin, cmd.Stdout, cmd.Stderr = bytes.NewReader(append(body, '\n')), output, output
	cmd.SysProcAttr = &syscall.SysProcAttr{Setpgid: true}
	cmd.Cancel = func() error { return syscall.Kill(-cmd.Process.Pid, syscall.SIGKILL) }
	cmd.WaitDelay = hookWaitDelay // a child that left the process group may keep the pipe open
	if err := cmd.Start(); err != nil {
		return fmt.Errorf("start the program: %w", err)
	}
	began := time.Now()
	err = cmd.Wait()
	log := h.log.With("program", h.path, "event", d.Kind, "took", time.Since(began).Round(time.Millisecond), "output", output.String())
	switch {
	case ctx.Err() != nil && err != nil:
		return ctx.Err()
	case runCtx.Err() != nil && err != nil:
		log.Warn("a notification program did not end in time and was killed", "timeout", h.timeout)
		return fmt.Errorf("%w: it did not end within %v and was killed", errProgram, h.timeout)
	case err != nil && !errors.Is(err, exec.ErrWaitDelay):
		log.Warn("a notification program failed", "error", err)
		return fmt.Errorf("%w: %w: %s", errProgram, err, output)
	default:
		log.Debug("a notification program ran")
	}
	return nil
}

// hookEnv returns the program's complete environment. Nothing is inherited from the agent.
func hookEnv(d NotificationPayload) []string {
	return []string{
		"PATH=/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin", "LANG=C.UTF-8", "HOME=/",
		"VMCTL_ID=" + d.ID, "VMCTL_KIND=" + d.Kind, "VMCTL_SEVERITY=" + d.Severity, "VMCTL_VM=" + d.VM, "VMCTL_NODE=" + d.Node,
		"VMCTL_MESSAGE=" + d.Message, "VMCTL_TIME=" + d.Time, "VMCTL_STATE=" + string(d.State),
		"VMCTL_REPEATED=" + strconv.Itoa(d.Repeated), "VMCTL_DROPPED=" + strconv.Itoa(d.Dropped),
	}
}

// cappedOutput retains the first maxHookOutput bytes that a program writes. It does not embed its
// bytes.Buffer, because the promoted ReadFrom method would bypass the limit.
type cappedOutput struct{ buf bytes.Buffer }

func (o *cappedOutput) Write(b []byte) (int, error) {
	o.buf.Write(b[:min(len(b), maxHookOutput-o.buf.Len())])
	return len(b), nil
}

func (o *cappedOutput) String() string {
	return strings.TrimSpace(strings.ToValidUTF8(o.buf.String(), "?"))
}
