package fence

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"time"
	"unicode"

	"vmctl/vm/wait"
)

var (
	// ErrAgent means that the fence agent or its device could not be reached, or reported a
	// failure. The node's power state is unknown.
	ErrAgent = errors.New("fence agent failed")
	// ErrAgentMissing means that the fence agent is not installed on this host.
	ErrAgentMissing = fmt.Errorf("%w: it is not installed", ErrAgent)
	// ErrNotConfirmed means that the fence agent accepted the power-off request, but the
	// device never reported the node as off.
	ErrNotConfirmed = errors.New("not confirmed to be off")
)

// Device describes how to power off the other node of a pair. A zero Timeout means defaultFenceTimeout.
type Device struct {
	Agent       string            `yaml:"agent"`        // name (fence_...) or absolute path
	Options     map[string]string `yaml:"options"`      // as documented in the agent's manual page
	SecretFiles map[string]string `yaml:"secret_files"` // maps an option to the file that holds its value
	Timeout     time.Duration     `yaml:"timeout"`      // for the whole attempt, not counting Delay
	// Delay is the wait before fencing, like Pacemaker's pcmk_delay_base. It keeps the nodes from
	// powering each other off. Set it on one node only, to more than the other node takes to fence.
	Delay time.Duration `yaml:"delay"`
}

// Default and limits for the durations of a Device.
const (
	defaultFenceTimeout = time.Minute
	minFenceTimeout     = time.Second
	maxFenceTimeout     = 10 * time.Minute
	maxFenceDelay       = 5 * time.Minute
)

var (
	agentName  = regexp.MustCompile(`^fence_[A-Za-z0-9_-]+$`)
	optionName = regexp.MustCompile(`^[A-Za-z][A-Za-z0-9_-]*$`)
	// secretName matches the names of fence agent options that hold a secret, and so do not belong
	// in a config file. Options that end in _script, _file or _path only say where the secret is.
	secretName = regexp.MustCompile(`(?i)(passw|secret|token|api_?key)`)
	notSecret  = regexp.MustCompile(`(?i)_(script|file|path)$`)
)

// reservedFenceOptions lists the fence agent options that users may not set, each with the reason.
var reservedFenceOptions = map[string]string{
	"action": "vmctl sets the action itself", "option": "vmctl sets the action itself", "delay": "use `delay` in the section fence instead",
}

// Validate checks the configuration in d. It opens no files and runs no fence agent.
func (d Device) Validate() error {
	if !agentName.MatchString(d.Agent) && !(filepath.IsAbs(d.Agent) && isPrintable(d.Agent)) {
		return fmt.Errorf("fence agent %q: give a name such as fence_ipmilan, or an absolute path", d.Agent)
	}
	if d.Timeout != 0 && (d.Timeout < minFenceTimeout || d.Timeout > maxFenceTimeout) {
		return fmt.Errorf("fence timeout %v: use %v to %v", d.Timeout, minFenceTimeout, maxFenceTimeout)
	}
	if d.Delay < 0 || d.Delay > maxFenceDelay {
		return fmt.Errorf("fence delay %v: use 0 to %v", d.Delay, maxFenceDelay)
	}
	seen := map[string]bool{}
	for _, name := range slices.Concat(sortedKeys(d.Options), sortedKeys(d.SecretFiles)) {
		normalized := normalizeOption(name)
		if !optionName.MatchString(name) {
			return fmt.Errorf("fence option %q: a name has letters, digits, '-' and '_'", name)
		}
		if reason := reservedFenceOptions[normalized]; reason != "" {
			return fmt.Errorf("fence option %q: %s", name, reason)
		}
		if seen[normalized] {
			return fmt.Errorf("fence option %q is given twice", name)
		}
		seen[normalized] = true
	}
	for _, name := range sortedKeys(d.Options) {
		if secretName.MatchString(name) && !notSecret.MatchString(normalizeOption(name)) {
			return fmt.Errorf("fence option %q is a secret: put it into a file and name that in secret_files", name)
		}
		if err := checkOptionValue(d.Options[name]); err != nil {
			return fmt.Errorf("fence option %q: %w", name, err)
		}
	}
	for _, name := range sortedKeys(d.SecretFiles) {
		if file := d.SecretFiles[name]; !filepath.IsAbs(file) || !isPrintable(file) {
			return fmt.Errorf("secret_files: the file of %q must be an absolute path", name)
		}
	}
	return nil
}

// checkOptionValue rejects values that would not reach a fence agent unchanged. Agents read line by
// line, and strip spaces and quotation marks around a value. The error never contains the value,
// which may be a secret.
func checkOptionValue(value string) error {
	switch {
	case value == "":
		return errors.New("it has no value")
	case !isPrintable(value):
		return errors.New("a value is one line of text")
	case strings.TrimSpace(value) != value:
		return errors.New("agents strip the spaces around a value")
	case len(value) > 1 && value[0] == '"' && value[len(value)-1] == '"':
		return errors.New("agents strip the quotation marks around a value")
	}
	return nil
}

func isPrintable(s string) bool {
	return !strings.ContainsFunc(s, func(r rune) bool {
		return unicode.IsControl(r) || r == unicode.ReplacementChar || r == '\u2028' || r == '\u2029'
	})
}

// normalizeOption returns an option name in the form that fence agents compare.
func normalizeOption(name string) string { return strings.ReplaceAll(strings.ToLower(name), "-", "_") }

func sortedKeys(m map[string]string) []string {
	keys := make([]string, 0, len(m))
	for key := range m {
		keys = append(keys, key)
	}
	slices.Sort(keys)
	return keys
}

// PowerState is a node's power state as reported by a fence device.
type PowerState int

// Power states. PowerUnknown means that the device gave no clear answer.
const (
	PowerUnknown PowerState = iota
	PowerOn
	PowerOff
)

// String returns "unknown", "on" or "off".
func (p PowerState) String() string { return [...]string{"unknown", "on", "off"}[p] }

// fenceRetryInterval is the time between two invocations of a fence agent.
const fenceRetryInterval = time.Second

func (d Device) timeout() time.Duration {
	if d.Timeout == 0 {
		return defaultFenceTimeout
	}
	return d.Timeout
}

// PowerOff powers the node off and returns nil only if the device has confirmed that it is off. It
// waits for Delay first, and returns after at most Delay + Timeout, plus one second to kill the
// fence agent. If ctx is done it stops immediately, but a request that was already sent may still
// take effect. Errors wrap ErrAgent or ErrNotConfirmed.
func (d Device) PowerOff(ctx context.Context, log *slog.Logger) error {
	began := time.Now()
	ctx, cancel := context.WithTimeoutCause(ctx, d.Delay+d.timeout(), errors.New("the fencing timeout has expired"))
	defer cancel()
	a, err := d.prepare(ctx, log)
	if err != nil {
		return err
	}
	if d.Delay > 0 {
		a.log.Info("waiting before fencing", "delay", d.Delay)
		if !wait.Sleep(ctx, d.Delay-time.Since(began)) {
			return fmt.Errorf("%w: nothing was sent to the device: %w", ErrAgent, context.Cause(ctx))
		}
	}
	if err := a.off(ctx); err != nil {
		return err
	}
	return a.confirm(ctx)
}

// off repeats the off action until the fence agent accepts it.
func (a *fenceAgent) off(ctx context.Context) error {
	for {
		r, lastOutput, err := a.invoke(ctx, "off")
		if err == nil {
			if r.code == 0 {
				return nil
			}
			err = fmt.Errorf("exit code %d: %s", r.code, lastOutput)
		}
		err = fmt.Errorf("%w: power off with %s: %w", ErrAgent, a.device.Agent, err)
		if !wait.Sleep(ctx, fenceRetryInterval) {
			return fmt.Errorf("%w (%w)", err, context.Cause(ctx))
		}
	}
}

// confirm polls the status until the node is off.
func (a *fenceAgent) confirm(ctx context.Context) error {
	for {
		power, err := a.status(ctx)
		if power == PowerOff {
			a.log.Info("fenced: the device says that the node is off")
			return nil
		}
		if err == nil {
			err = errors.New("the device says that the node is on")
		}
		err = fmt.Errorf("%w: %s accepted the request to power off, then: %w", ErrNotConfirmed, a.device.Agent, err)
		if !wait.Sleep(ctx, fenceRetryInterval) {
			return fmt.Errorf("%w (%w)", err, context.Cause(ctx))
		}
	}
}

// status queries the power state once. It returns PowerUnknown if and only if it returns an error.
func (a *fenceAgent) status(ctx context.Context) (PowerState, error) {
	r, lastOutput, err := a.invoke(ctx, "status")
	if err != nil {
		return PowerUnknown, fmt.Errorf("ask for the status: %w", err)
	}
	power := r.power()
	if power == PowerUnknown {
		return PowerUnknown, fmt.Errorf("ask for the status: no clear answer (exit code %d: %s)", r.code, lastOutput)
	}
	return power, nil
}

// QueryPowerState queries the node's power state without changing it, to test the configuration
// before it is needed. If a node that is known to be up is reported as off, the device belongs to
// another machine. If the error is nil, the state is not PowerUnknown. Errors wrap ErrAgent.
// The query takes at most Timeout.
func (d Device) QueryPowerState(ctx context.Context, log *slog.Logger) (PowerState, error) {
	ctx, cancel := context.WithTimeoutCause(ctx, d.timeout(), errors.New("the fencing timeout has expired"))
	defer cancel()
	a, err := d.prepare(ctx, log)
	if err != nil {
		return PowerUnknown, err
	}
	power, err := a.status(ctx)
	if err != nil {
		return PowerUnknown, fmt.Errorf("%w: %s: %w", ErrAgent, d.Agent, err)
	}
	return power, nil
}

// SharedPowerOff returns the function that powers the peer off before this node opens a disk in a shared directory.
// Calls that overlap share one power-off.
func (d Device) SharedPowerOff(log *slog.Logger) func(context.Context) error {
	d.Delay = 0                    // the delay settles a fence race, but here the lease protocol has chosen the owner
	turn := make(chan struct{}, 1) // a BMC or PDU serves few sessions
	var offAt time.Time
	return func(ctx context.Context) error {
		requested := time.Now()
		select {
		case turn <- struct{}{}:
			defer func() { <-turn }()
		case <-ctx.Done():
			return context.Cause(ctx)
		}
		if offAt.After(requested) {
			return nil
		}
		err := d.PowerOff(ctx, log)
		if err == nil {
			offAt = time.Now()
		}
		return err
	}
}
