package fence

import (
	"bytes"
	"context"
	"encoding/xml"
	"errors"
	"fmt"
	"log/slog"
	"maps"
	"os/exec"
	"path/filepath"
	"regexp"
	"runtime"
	"slices"
	"strings"
	"syscall"
	"time"

	"golang.org/x/sys/unix"

	"vmctl/vm/tether"
)

// fenceAgent is a validated fence agent, ready to be invoked for a device.
type fenceAgent struct {
	device  Device
	path    string
	log     *slog.Logger
	timeout time.Duration // for one invocation
}

// fenceAgentDirs lists the directories that are searched for fence agents.
var fenceAgentDirs = []string{"/usr/local/sbin", "/usr/sbin", "/sbin", "/usr/local/bin", "/usr/bin", "/bin"}

// prepare locates the fence agent and verifies that it supports the required actions and options.
func (d Device) prepare(ctx context.Context, log *slog.Logger) (*fenceAgent, error) {
	if err := d.Validate(); err != nil {
		return nil, fmt.Errorf("%w: %w", ErrAgent, err)
	}
	if log == nil {
		log = slog.New(slog.DiscardHandler)
	}
	path, err := findFenceAgent(d.Agent)
	if err != nil {
		return nil, err
	}
	if _, err := d.readSecrets(); err != nil { // report an unreadable secret file before anything is sent to the device
		return nil, fmt.Errorf("%w: %w", ErrAgent, err)
	}
	a := &fenceAgent{device: d, path: path, log: log.With("agent", d.Agent), timeout: d.timeout() / 2}
	ctx, cancel := context.WithTimeout(ctx, a.timeout)
	defer cancel()
	r, err := runFenceAgent(ctx, path, []byte("action=metadata\n"))
	if err != nil {
		return nil, fmt.Errorf("%w: ask %s for its metadata: %w", ErrAgent, d.Agent, err)
	}
	m, err := parseMetadata(r.stdout.buf.Bytes())
	if err != nil {
		return nil, fmt.Errorf("%w: %s gave no metadata (exit code %d): %w; is it a fence agent?", ErrAgent, d.Agent, r.code, err)
	}
	if err := m.checkSupports(d); err != nil {
		return nil, fmt.Errorf("%w: %s: %w", ErrAgent, d.Agent, err)
	}
	return a, nil
}

// CheckAgentInstalled returns an error wrapping ErrAgentMissing if the fence agent is not
// installed on this host.
func (d Device) CheckAgentInstalled() error {
	_, err := findFenceAgent(d.Agent)
	return err
}

func findFenceAgent(name string) (string, error) {
	if filepath.IsAbs(name) {
		if _, err := exec.LookPath(name); err != nil {
			return "", fmt.Errorf("%w: %w", ErrAgentMissing, err)
		}
		return name, nil
	}
	for _, directory := range fenceAgentDirs {
		if path, err := exec.LookPath(filepath.Join(directory, name)); err == nil {
			return path, nil
		}
	}
	return "", fmt.Errorf("%w: there is no %s; install the package fence-agents", ErrAgentMissing, name)
}

// fenceMetadata is a fence agent's self-description in resource-agent XML.
type fenceMetadata struct {
	Parameters []struct {
		Name string `xml:"name,attr"`
	} `xml:"parameters>parameter"`
	Actions []struct {
		Name string `xml:"name,attr"`
	} `xml:"actions>action"`
}

func parseMetadata(data []byte) (fenceMetadata, error) {
	var m fenceMetadata
	// Some fence agents use libraries that print warnings before the XML.
	if i := bytes.Index(data, []byte("<?xml")); i > 0 {
		data = data[i:]
	}
	if err := xml.NewDecoder(bytes.NewReader(data)).Decode(&m); err != nil {
		return fenceMetadata{}, fmt.Errorf("read the metadata: %w", err)
	}
	if len(m.Actions) == 0 {
		return fenceMetadata{}, errors.New("read the metadata: it names no actions")
	}
	return m, nil
}

// checkSupports returns an error if an agent with this metadata cannot fence with d.
func (m fenceMetadata) checkSupports(d Device) error {
	actions, parameters := map[string]bool{}, map[string]bool{"nodename": true}
	for _, a := range m.Actions {
		actions[a.Name] = true
	}
	for _, p := range m.Parameters {
		parameters[normalizeOption(p.Name)] = true
	}
	switch {
	case !actions["off"]:
		return errors.New("it cannot power off")
	case !actions["status"]:
		return errors.New("it cannot say whether a node is off; use an agent with a status action")
	case !actions["reboot"]:
		return errors.New("it cuts a node from shared storage and leaves it running; use an agent that switches power")
	}
	for _, options := range []map[string]string{d.Options, d.SecretFiles} {
		for _, name := range sortedKeys(options) {
			if !parameters[normalizeOption(name)] {
				return fmt.Errorf("it has no option %q and would ignore it; see: man %s", name, filepath.Base(d.Agent))
			}
		}
	}
	return nil
}

// invoke runs one action, limited by the agent's timeout. It also returns the last line of the
// agent's output, with secrets redacted.
func (a *fenceAgent) invoke(ctx context.Context, action string) (*fenceResult, string, error) {
	ctx, cancel := context.WithTimeout(ctx, a.timeout)
	defer cancel()
	input := "action=" + action + "\n"
	for _, name := range sortedKeys(a.device.Options) {
		input += name + "=" + a.device.Options[name] + "\n"
	}
	secrets, err := a.device.readSecrets()
	if err != nil {
		return nil, "", err
	}
	for name, secret := range secrets {
		input += name + "=" + secret + "\n"
	}
	began := time.Now()
	r, err := runFenceAgent(ctx, a.path, []byte(input))
	redact := newRedactor(slices.Collect(maps.Values(secrets)))
	stdout, stderr := redact.clean(r.stdout.buf.String(), r.stdout.truncated), redact.clean(r.stderr.buf.String(), r.stderr.truncated)
	attributes := []any{
		"action", action, "took", time.Since(began).Round(time.Millisecond), "stdout", abbreviate(stdout, 1000), "stderr", abbreviate(stderr, 2000),
	}
	if err != nil {
		a.log.Warn("fence agent failed", append(attributes, "error", err)...)
		return r, "", err
	}
	a.log.Info("fence agent answered", append(attributes, "code", r.code)...)
	return r, lastLine(stderr, stdout), nil
}

func lastLine(texts ...string) string {
	for _, text := range texts {
		lines := strings.Split(strings.TrimSpace(text), "\n")
		if last := abbreviate(lines[len(lines)-1], 200); last != "" {
			return last
		}
	}
	return "no output"
}

var (
	statusOnPattern  = regexp.MustCompile(`(?im)^\s*status:\s*on\s*$`)
	statusOffPattern = regexp.MustCompile(`(?im)^\s*status:\s*off\s*$`)
)

// power interprets the result of a fence agent's status action. It reports the node as off only if
// both the exit code and the output say so. Any ambiguous result is PowerUnknown.
func (r *fenceResult) power() PowerState {
	on, off := statusOnPattern.Match(r.stdout.buf.Bytes()), statusOffPattern.Match(r.stdout.buf.Bytes())
	switch {
	case r.stdout.truncated || on && off:
		return PowerUnknown
	case r.code == 2 && off:
		return PowerOff
	case r.code == 0 && !off:
		return PowerOn
	}
	return PowerUnknown
}

const (
	maxFenceOutput  = 256 << 10 // bytes retained of a fence agent's stdout and of its stderr; the largest metadata output is 20 KiB
	killGracePeriod = 500 * time.Millisecond
)

// fenceEnv is the entire environment of a fence agent. Nothing is inherited, because variables
// change how agents behave: with Pacemaker's PCMK_service set, they disable their timeouts.
var fenceEnv = []string{"PATH=/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin", "LC_ALL=C", "HOME=/root"}

// fenceResult is the outcome of one run of a fence agent.
type fenceResult struct {
	code           int
	stdout, stderr limitedBuffer
}

// limitedBuffer retains the first maxFenceOutput bytes written to it.
//
// It does not embed its bytes.Buffer, because the promoted ReadFrom method would bypass the limit.
type limitedBuffer struct {
	buf       bytes.Buffer
	truncated bool
}

func (o *limitedBuffer) Write(b []byte) (int, error) {
	keep := min(len(b), maxFenceOutput-o.buf.Len())
	o.truncated = o.truncated || keep < len(b)
	o.buf.Write(b[:keep])
	return len(b), nil
}

// runFenceAgent runs a fence agent with input on its standard input, until it exits or ctx is done.
// An error means that the agent produced no exit code.
func runFenceAgent(ctx context.Context, path string, input []byte) (*fenceResult, error) {
	cmd := exec.Command(path)
	var r fenceResult
	cmd.Dir, cmd.Env = "/", fenceEnv
	cmd.Stdin, cmd.Stdout, cmd.Stderr = bytes.NewReader(input), &r.stdout, &r.stderr
	cmd.WaitDelay = killGracePeriod // a child that left the process group may hold the pipes open
	cmd.SysProcAttr = &syscall.SysProcAttr{Pdeathsig: syscall.SIGKILL}
	if err := context.Cause(ctx); err != nil {
		return &r, err
	}
	// Pin this goroutine to its thread, because Pdeathsig kills the fence agent as soon as the
	// thread that started it exits.
	runtime.LockOSThread()
	defer runtime.UnlockOSThread()
	tethered, err := tether.Start(cmd)
	if err != nil {
		return &r, fmt.Errorf("start it: %w", err)
	}
	group := -cmd.Process.Pid
	exited, watched := make(chan struct{}), make(chan struct{})
	go func() {
		defer close(watched)
		select {
		case <-exited:
			return
		case <-ctx.Done():
		}
		_ = syscall.Kill(group, syscall.SIGTERM) // SIGTERM first, so that the fence agent can log out of its device
		select {
		case <-exited:
		case <-time.After(killGracePeriod):
			_ = syscall.Kill(group, syscall.SIGKILL)
		}
	}()
	waitError := waitExit(cmd.Process.Pid)
	close(exited)
	<-watched
	tethered.Kill() // what the fence agent has left behind
	_ = cmd.Wait()  // only the exit code matters
	if waitError != nil {
		return &r, waitError
	}
	if r.code = cmd.ProcessState.ExitCode(); r.code < 0 {
		if ctx.Err() != nil {
			return &r, fmt.Errorf("killed, because it did not end in time: %w", context.Cause(ctx))
		}
		return &r, fmt.Errorf("it ended abnormally: %v", cmd.ProcessState)
	}
	return &r, nil
}

// waitExit waits for a child process to exit, without reaping it.
func waitExit(pid int) error {
	for {
		err := unix.Waitid(unix.P_PID, pid, nil, unix.WEXITED|unix.WNOWAIT, nil)
		if !errors.Is(err, unix.EINTR) {
			return err
		}
	}
}
