package demo

import (
	"cmp"
	"context"
	"fmt"
	"os"
	"path/filepath"
	"time"

	"go.yaml.in/yaml/v4"

	"vmctl/vm/specs"
)

const (
	// bootTimeout is how long an image gets to show a login prompt. One without a serial console never does, so a guest
	// that has printed nothing gets only silentBootTimeout.
	bootTimeout       = 5 * time.Minute
	silentBootTimeout = 30 * time.Second

	// syncTimeout allows for copying a large disk to the replica.
	syncTimeout = 30 * time.Minute
)

// CounterSpec returns the built-in guest. It is emulated, which works on every machine and is fast enough for counting.
func CounterSpec() specs.Spec {
	return specs.Spec{
		Name:        "counter",
		Description: "It counts on its serial console, and has no disk: the count exists only in its memory.",
		Memory:      16 * specs.MiB,
		Accel:       specs.AccelTCG,
		Hotplug:     new(false),
		GuestAgent:  new(false),
	}
}

// ImageSpec completes the spec of a guest that boots the user's image.
func ImageSpec(spec specs.Spec) specs.Spec {
	spec.Name = "guest"
	spec.Memory = cmp.Or(spec.Memory, specs.GiB)
	spec.Display = specs.DisplayVNC
	spec.Tablet = new(true)
	spec.NICs = []specs.NIC{{Type: specs.NICUser, HostAccess: new(os.Geteuid() != 0)}} // only root can load the filter
	return spec
}

func (c *Cluster) guestCounts() bool { return len(c.guest.Disks) == 0 }

// StartGuest boots a guest of CounterSpec or ImageSpec on node A, and waits until it is protected.
func (c *Cluster) StartGuest(ctx context.Context, guest specs.Spec) error {
	c.guest = guest
	c.guest.Protection.Level = specs.ProtectNone // until it has booted
	boot := c.bootImage
	timeout := syncTimeout
	if c.guestCounts() {
		boot = c.bootCounter
		timeout = stepTimeout
	}
	err := boot(ctx)
	if err != nil {
		return err
	}

	// Checkpoints would only have slowed the boot down.
	c.display.Step("Protecting it: %s gets a replica, and checkpoints of its memory.", c.B.Name)
	_, err = c.A.Agent.Change(ctx, c.guest.UUID, []byte("protection: {level: resume}"))
	if err != nil {
		return err
	}
	_, err = c.awaitGuest(ctx, "the guest's protection", timeout, GuestState.IsProtected)
	return err
}

func (c *Cluster) createGuest(ctx context.Context) error {
	spec, err := yaml.Marshal(c.guest)
	if err != nil {
		return err
	}

	created, err := c.A.Agent.CreateAndStart(ctx, spec)
	c.guest.UUID = created.UUID
	return err
}

func (c *Cluster) bootCounter(ctx context.Context) error {
	c.display.Step("Booting a guest on %s. It counts, and only in its memory.", c.A.Name)
	c.guest.Kernel = filepath.Join(c.workspace.Durable, "counter.bin")
	err := os.WriteFile(c.guest.Kernel, counterKernel, 0o600)
	if err != nil {
		return fmt.Errorf("provide the guest's kernel: %w", err)
	}
	return c.createGuest(ctx)
}

func (c *Cluster) bootImage(ctx context.Context) error {
	c.display.Step("Booting a copy of %s on %s.", filepath.Base(c.guest.Disks[0].Image), c.A.Name)
	if c.guest.NICs[0].MayReachHost() {
		c.display.Step("Without root, the guest cannot be kept from this host's own services.")
	}

	err := c.createGuest(ctx)
	if err != nil {
		return err
	}

	status, err := c.A.Agent.Status(ctx)
	if err != nil {
		return err
	}
	if status.Node.Accel != specs.AccelKVM {
		c.display.Step("KVM is not usable here, so the guest is emulated and slow.")
	}

	c.display.Step("Waiting for a login prompt on its serial console.")
	began := time.Now()
	state, err := c.awaitGuest(ctx, "the guest to boot", bootTimeout+stepTimeout, func(state GuestState) bool {
		login, _ := c.A.Agent.LoginStatus(ctx, c.guest.UUID)
		c.hasPrompt = login.Prompt
		patience := bootTimeout
		if logSize(c.A.serialLog(c.guest.UUID)) == 0 {
			patience = silentBootTimeout
		}
		return c.hasPrompt || state.hasStopped() || time.Since(began) > patience
	})
	switch {
	case err != nil:
		return err
	case state.hasStopped():
		return fmt.Errorf("the guest has stopped during its boot: %s", cmp.Or(state.VM.Reason, "it has powered itself off"))
	case !c.hasPrompt:
		c.display.Step("None has appeared; continuing. The image may need --firmware uefi.")
	}
	return nil
}
