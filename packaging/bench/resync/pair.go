package main

import (
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"syscall"
	"time"

	"vmctl/node/api"
	"vmctl/packaging/lab"
)

const (
	guestName    = "db"
	writtenBytes = 64 << 20
	// settleTime is the pause before an interruption of replication. It lets the guest write, and
	// lets the effects of the previous interruption subside.
	settleTime = 8 * time.Second
)

// pair is a two-host lab that runs the guest.
type pair struct {
	*lab.Lab
	owner, peer *lab.Host
	vm          api.VM
}

// event is an interruption of replication. inject returns once both agents are running again.
type event struct {
	name   string
	inject func(context.Context, *pair) error
}

func vmctl(ctx context.Context, h *lab.Host, args ...string) error {
	_, err := h.RunVmctl(ctx, args...)
	return err
}

func command(args ...string) func(context.Context, *pair) error {
	return func(ctx context.Context, p *pair) error { return vmctl(ctx, p.owner, args...) }
}

// events lists the interruptions to measure. The unclean shutdowns come last, because each of them
// triggers a verification of the replica.
var events = []event{
	{"stop and start", func(ctx context.Context, p *pair) error {
		return errors.Join(p.stop(ctx), vmctl(ctx, p.owner, "vm", "start", guestName))
	}},
	{"live migration", command("migrate", guestName)},
	{"clean reboot of the peer", func(ctx context.Context, p *pair) error { return reboot(ctx, p.peer) }},
	{"clean reboot of the owner", func(ctx context.Context, p *pair) error {
		return errors.Join(p.stop(ctx), reboot(ctx, p.owner), lab.Eventually(ctx, time.Minute, func() error {
			return vmctl(ctx, p.owner, "vm", "start", guestName)
		}))
	}},
	{"restart of the owner's agent, as in an upgrade", func(ctx context.Context, p *pair) error {
		return errors.Join(terminate(p.owner), p.owner.StartAgent(ctx))
	}},
	{"a disk is grown", command("vm", "disk", "resize", guestName, "disk0", "+10G")},
	{"a disk is added", command("vm", "disk", "add", guestName, "10G,name=data")},
	{"power cut of the peer", func(ctx context.Context, p *pair) error {
		return errors.Join(p.peer.PowerCut(ctx), p.peer.PowerOn(ctx))
	}},
	{"killed QEMU", func(ctx context.Context, p *pair) error {
		pid := p.vm.PID
		return errors.Join(lab.SignalProcess(pid, syscall.SIGKILL), p.await(ctx, func(v api.VM) error {
			if v.PID == pid {
				return errors.New("the agent has not noticed that QEMU exited")
			}
			return nil
		}))
	}},
	{"power cut of both hosts", func(ctx context.Context, p *pair) error {
		return errors.Join(p.owner.PowerCut(ctx), p.peer.PowerCut(ctx), p.peer.PowerOn(ctx), p.owner.PowerOn(ctx))
	}},
	{"power cut of the owner, with a failover", func(ctx context.Context, p *pair) error {
		failed := p.owner
		return errors.Join(failed.PowerCut(ctx), p.await(ctx, lab.GuestInState("running")), failed.PowerOn(ctx))
	}},
}

func terminate(h *lab.Host) error {
	if err := h.SignalAgent(syscall.SIGTERM); err != nil {
		return err
	}
	<-h.AgentExited()
	return nil
}

func reboot(ctx context.Context, h *lab.Host) error {
	return errors.Join(terminate(h), h.PowerCut(ctx), h.PowerOn(ctx))
}

func (p *pair) stop(ctx context.Context) error {
	return vmctl(ctx, p.owner, "vm", "stop", guestName, "--timeout", "1s")
}

func (p *pair) create(ctx context.Context, size int64) error {
	if err := p.FormCluster(ctx); err != nil {
		return err
	}
	image := filepath.Join(p.A.Dir(), "data.raw")
	if err := lab.WriteRandomBootDisk(image, size, writtenBytes); err != nil {
		return err
	}
	if err := vmctl(ctx, p.A, "vm", "create", guestName, "--memory", "32M", "--disk", "image="+image, "--protection", "restart", "--force"); err != nil {
		return err
	}
	return errors.Join(os.Remove(image), vmctl(ctx, p.A, "vm", "start", guestName), p.await(ctx, lab.ReplicaSynced))
}

// await waits until a host runs the guest and test accepts the guest's state. It updates p.owner,
// p.peer and p.vm.
func (p *pair) await(ctx context.Context, test func(api.VM) error) error {
	return lab.Eventually(ctx, 20*time.Minute, func() error {
		for _, hosts := range [][2]*lab.Host{{p.A, p.B}, {p.B, p.A}} {
			if v, err := hosts[0].API().VM(ctx, guestName); err == nil && v.Owner == hosts[0].Name && v.PID != 0 {
				p.owner, p.peer, p.vm = hosts[0], hosts[1], v
				return test(v)
			}
		}
		return fmt.Errorf("no host runs %s", guestName)
	})
}

// lastResync returns the time of the owner's most recent replica-synced event.
func (p *pair) lastResync(ctx context.Context) (at time.Time, err error) {
	err = p.owner.API().Events(ctx, api.EventFilter{}, func(e api.Event) error {
		if e.Kind == "replica-synced" {
			at = e.Time.Time
		}
		return nil
	})
	return at, err
}

func (p *pair) measure(ctx context.Context, e event, sample *resyncSample) error {
	time.Sleep(settleTime)
	for _, h := range []*lab.Host{p.A, p.B} {
		if err := lab.DropPageCache(filepath.Join(h.StateDir(), "guests", p.vm.UUID, "disks", "disk0.raw")); err != nil {
			return err
		}
	}
	before, err := p.BytesReadPerProcess(ctx)
	if err != nil {
		return err
	}
	injected := time.Now()
	if err := errors.Join(e.inject(ctx, p), p.await(ctx, lab.GuestInState("running"))); err != nil {
		return err
	}
	began := time.Now()
	// The owner may report an in-sync replica until it notices the interruption. Some interruptions
	// cause no resync.
	err = p.await(ctx, func(v api.VM) error {
		at, err := p.lastResync(ctx)
		if err == nil && at.Before(injected) && time.Since(began) < 5*time.Second {
			err = errors.New("there was no resync yet")
		}
		sample.Seconds, sample.Sent = max(0, at.Sub(began).Seconds()), 0
		if at.After(injected) && v.Replica != nil && v.Replica.Resync != nil {
			sample.Sent = v.Replica.Resync.SentBytes
		}
		return errors.Join(err, lab.ReplicaSynced(v))
	})
	if err != nil {
		return err
	}
	after, err := p.BytesReadPerProcess(ctx)
	sample.Read = after.TotalSince(before)
	return err
}
