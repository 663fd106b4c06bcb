package demo

import (
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"time"

	"github.com/google/renameio/v2"

	"vmctl/node/api"
	"vmctl/node/witness"
	"vmctl/vm"
	"vmctl/vm/specs"
	"vmctl/vm/wait"
)

const (
	pollInterval   = 50 * time.Millisecond
	requestTimeout = 2 * time.Second

	// stepTimeout is generous, because the machine may be busy. Most steps take a second.
	stepTimeout = 2 * time.Minute
)

// Display shows the demo's progress.
type Display interface {
	// Step announces what happens next, or what has just happened.
	Step(format string, args ...any)
	// Guest shows the guest's current state. It is called many times a second.
	Guest(GuestState)
}

// Cluster is a running demo. It is not safe for concurrent use.
type Cluster struct {
	A, B, Witness *Host

	display      Display
	workspace    *workspace
	reservations []*os.File
	guest        specs.Spec
	hasPrompt    bool // the guest has shown a login prompt on its serial console

	observedPID  int     // of the guest's QEMU
	staleReading reading // the end of the serial log when that QEMU was first observed
}

// Start checks that this machine can run the guest, and forms a cluster for it. The caller must close the cluster.
func Start(ctx context.Context, guest specs.Spec, display Display) (*Cluster, error) {
	machine, _ := vm.ProbeHost("") // checkPrerequisites names what is missing
	err := checkPrerequisites(ctx, machine, guest)
	if err != nil {
		return nil, err
	}

	display.Step("Starting two nodes and a witness on 127.0.0.1.")
	w, err := openWorkspace()
	if err != nil {
		return nil, fmt.Errorf("create the demo's directories: %w", err)
	}
	c := &Cluster{
		A:         &Host{Name: "node-a", workspace: w},
		B:         &Host{Name: "node-b", workspace: w},
		Witness:   &Host{Name: "host-w", workspace: w},
		display:   display,
		workspace: w,
	}

	err = w.providePrograms(machine)
	if err == nil {
		err = c.startHosts()
	}
	if err == nil {
		err = c.form(ctx)
	}
	if err != nil {
		return nil, errors.Join(err, c.Close())
	}
	return c, nil
}

// Close ends all processes of the demo, and removes its files.
func (c *Cluster) Close() error {
	for _, host := range c.Hosts() {
		host.CutPower()
	}
	for _, reservation := range c.reservations {
		reservation.Close()
	}
	return c.workspace.close()
}

// Nodes returns the hosts that run guests.
func (c *Cluster) Nodes() []*Host { return []*Host{c.A, c.B} }

// Hosts returns the nodes and the witness.
func (c *Cluster) Hosts() []*Host { return []*Host{c.A, c.B, c.Witness} }

// Partner returns the other node.
func (c *Cluster) Partner(node *Host) *Host {
	if node == c.A {
		return c.B
	}
	return c.A
}

// Socket returns a path for `vmctl --socket`. RouteSocket keeps it usable.
func (c *Cluster) Socket() string { return filepath.Join(c.workspace.Volatile, "vmctl.sock") }

// RouteSocket points Socket at a node that is on, unless it leads to one already.
func (c *Cluster) RouteSocket() error {
	current, _ := os.Readlink(c.Socket())
	node := c.B
	if current == c.A.socket() {
		node = c.A
	}
	if !node.IsOn() && c.Partner(node).IsOn() {
		node = c.Partner(node)
	}
	if current == node.socket() {
		return nil
	}
	return renameio.Symlink(node.socket(), c.Socket())
}

func (c *Cluster) startHosts() error {
	for _, field := range []*string{&c.A.addr, &c.A.consoleAddr, &c.B.addr, &c.B.consoleAddr, &c.Witness.addr} {
		addr, reservation, err := reservePort()
		if err != nil {
			return fmt.Errorf("reserve a port on 127.0.0.1: %w", err)
		}
		*field = addr
		c.reservations = append(c.reservations, reservation)
	}

	for _, node := range c.Nodes() {
		node.Agent = api.NewClient(node.socket())
	}
	return errors.Join(c.A.PowerOn(), c.B.PowerOn(), c.Witness.PowerOn())
}

// form does what `cluster init`, `cluster join` and `witness add` do.
func (c *Cluster) form(ctx context.Context) error {
	var witnessToken string
	err := c.await(ctx, "the hosts to start", stepTimeout, func(ctx context.Context) (err error) {
		_, errA := c.A.Agent.Status(ctx)
		_, errB := c.B.Agent.Status(ctx)
		witnessToken, err = witness.ReadEnrolToken(c.Witness.stateDir())
		return errors.Join(errA, errB, err)
	})
	if err != nil {
		return err
	}

	_, err = c.A.Agent.Init(ctx, "demo")
	if err != nil {
		return err
	}
	invitation, err := c.A.Agent.NewToken(ctx)
	if err != nil {
		return err
	}
	_, err = c.B.Agent.Join(ctx, c.A.addr, invitation.Token)
	if err != nil {
		return err
	}

	// This is refused until the nodes have reached each other.
	return c.await(ctx, "the witness to join", stepTimeout, func(ctx context.Context) error {
		cluster, err := c.A.Agent.Cluster(ctx)
		if err == nil && cluster.Witness == nil {
			_, err = c.A.Agent.AddWitness(ctx, c.Witness.addr, witnessToken)
		}
		return err
	})
}

// await calls try until it succeeds. It gives up at once if a host stops by itself.
func (c *Cluster) await(ctx context.Context, what string, timeout time.Duration, try func(context.Context) error) error {
	limited, cancel := context.WithTimeout(ctx, timeout)
	defer cancel()

	var obstacle error
	for limited.Err() == nil {
		err := try(limited)
		if err == nil {
			return nil
		}
		if obstacle == nil || limited.Err() == nil {
			obstacle = err
		}

		for _, host := range c.Hosts() {
			if host.power != nil && !host.IsOn() {
				return api.Errorf(api.Failed, "wait for %s: %s has stopped", what, host.Name).WithHint("%s", host.logTail())
			}
		}
		wait.Sleep(limited, pollInterval)
	}

	if ctx.Err() != nil {
		return ctx.Err()
	}

	// The time may have passed while the demo was stopped, as by Ctrl-Z.
	last, cancelLast := context.WithTimeout(ctx, requestTimeout)
	defer cancelLast()
	err := try(last)
	if err == nil {
		return nil
	}
	return api.Errorf(api.Failed, "waited %v for %s: %v", timeout, what, obstacle).WithHint("%s\n  %s", c.A.logTail(), c.B.logTail())
}
