package main

import (
	"context"
	"errors"
	"fmt"
	"strings"
	"time"

	"vmctl/node/api"
	"vmctl/packaging/lab"
)

// waitTimeout limits every wait for a guest.
const waitTimeout = 5 * time.Minute

// firstDatagramTimeout limits the wait for a guest's first datagram after a migration or a resume.
const firstDatagramTimeout = 20 * time.Second

// load describes a guest's size and workload.
type load struct {
	name       string
	memory     string // RAM in MiB
	kernelArgs string // kernel arguments that configure the workload
}

var loads = []load{
	{"idle", "224", "guest.memory=4M guest.idle=92M guest.dirty=64K guest.every=100"},
	{"10 MB/s", "224", "guest.memory=32M guest.idle=64M guest.dirty=10M"},
	{"idle, 1 GiB", "1024", "guest.memory=4M guest.idle=840M guest.dirty=64K guest.every=100"},
	{"idle, 4 GiB", "4096", "guest.memory=4M guest.idle=3400M guest.dirty=64K guest.every=100"},
}

// datagramRate is the number of datagrams that a guest sends per second.
const datagramRate = 100

// placement holds a guest's current host and its next migration destination.
type placement struct{ at, to *lab.Host }

// testbed holds the vmctl guest and the plain QEMU guest. Only one of them runs at a time.
type testbed struct {
	lab                    *lab.Lab
	vmctlHosts, plainHosts placement
	vm                     api.VM
	plain                  plainGuest
	speed                  int  // link speed, bit/s
	peerHasDisks           bool // the peer may still have the vmctl guest's disks
}

func (s *testbed) start(ctx context.Context, files lab.GuestBootFiles, load load) (err error) {
	if err := errors.Join(s.lab.MountHugePageTmpfsOnNodes(4<<30), s.lab.FormCluster(ctx)); err != nil {
		return err
	}
	line := fmt.Sprintf("%s guest.rate=%d %s", lab.BenchKernelCmdline(), datagramRate, load.kernelArgs)
	if s.vm, err = s.vmctlHosts.at.CreateBenchGuest(ctx, files, "--protection", "none", "--memory", load.memory+"M", "--append", line); err != nil {
		return err
	}
	if _, err = s.lab.WaitForGuestResponse(ctx, waitTimeout); err != nil {
		return err
	}
	if _, err := s.vmctlHosts.at.RunVmctl(ctx, "vm", "pause", lab.GuestName); err != nil {
		return err
	}
	s.plain = plainGuest{lab: s.lab, files: files, memory: load.memory, kernelArgs: strings.Replace(line, "guest.ip="+lab.GuestAddr, "guest.ip=10.77.0.200", 1)}
	return s.plain.boot(ctx, s.plainHosts.at)
}

func (s *testbed) close() { s.plain.kill() }

// setLink limits both hosts' outgoing traffic to 1 Gbit/s if slow is set, and removes the limit
// otherwise.
func (s *testbed) setLink(ctx context.Context, slow bool) error {
	s.speed = 100 * gigabit
	if slow {
		s.speed = gigabit
	}
	for _, h := range []*lab.Host{s.lab.A, s.lab.B} {
		if err := h.RemoveBandwidthLimit(ctx); err != nil {
			return err
		}
		if slow {
			if err := h.LimitBandwidth(ctx, gigabit); err != nil {
				return err
			}
		}
	}
	return nil
}

// migrate resumes the guest that belongs to method, migrates it to the other host, and pauses it
// again. The other guest stays paused.
func (s *testbed) migrate(ctx context.Context, method string) (sample migrationSample, err error) {
	hosts := &s.vmctlHosts
	uuid := s.vm.UUID
	if method == byQEMU {
		hosts, uuid = &s.plainHosts, plainUUID
		err = s.plain.resume(ctx)
		defer func() { err = errors.Join(err, s.plain.pause(ctx)) }()
	} else {
		_, err = hosts.at.RunVmctl(ctx, "vm", "unpause", lab.GuestName)
		defer func() {
			_, pauseErr := hosts.at.RunVmctl(ctx, "vm", "pause", lab.GuestName)
			err = errors.Join(err, pauseErr)
		}()
		if err == nil {
			err = s.prepareFor(ctx, method)
		}
	}
	if err != nil {
		return sample, err
	}
	recorder, err := s.lab.StartSplitBrainDetector(ctx, uuid)
	if err != nil {
		return sample, err
	}
	defer recorder.Stop()
	time.Sleep(time.Second)
	if _, err := recorder.WaitForGuestRunningOn(ctx, hosts.at.Name, time.Time{}, firstDatagramTimeout); err != nil && method == byQEMU && ctx.Err() == nil {
		return s.rebootLostGuest(ctx) // the guest has hung since its previous migration
	} else if err != nil {
		return sample, err
	}
	began := time.Now()
	sample = migrationSample{Way: method, Time: began}
	if method == byQEMU {
		sample.Sent, sample.Start, err = s.plain.migrate(ctx, hosts.to, s.speed)
	} else {
		var m api.Migration
		m, err = hosts.at.API().Migrate(ctx, lab.GuestName, api.MigrationOptions{MaxSlowdown: 0.5}, func(api.Migration) error { return nil })
		sample.Sent = float64(m.SentBytes) / 1e6
	}
	if err != nil {
		return sample, err
	}
	sample.Total = milliseconds(time.Since(began))
	runPeriod, err := recorder.WaitForGuestRunningOn(ctx, hosts.to.Name, began, firstDatagramTimeout)
	if err != nil && method == byQEMU && ctx.Err() == nil {
		return s.rebootLostGuest(ctx)
	}
	if err != nil {
		return sample, err
	}
	runPeriods := recorder.GuestRunPeriods()
	before := runPeriods[len(runPeriods)-2]
	sample.Gap = milliseconds(runPeriod.FirstSeen.Sub(before.LastSeen))
	if sample.Lost = runPeriod.BootID != before.BootID; sample.Lost && method != byQEMU {
		return sample, fmt.Errorf("the guest rebooted: before %+v, after %+v", before, runPeriod)
	}
	hosts.at, hosts.to = hosts.to, hosts.at
	if method != byQEMU {
		s.peerHasDisks = method == protected
	}
	return sample, nil
}

// rebootLostGuest restarts the hung plain QEMU guest and returns a sample marked as lost.
func (s *testbed) rebootLostGuest(ctx context.Context) (migrationSample, error) {
	s.plain.kill()
	return migrationSample{Way: byQEMU, Time: time.Now(), Lost: true}, s.plain.boot(ctx, s.plainHosts.at)
}

// prepareFor puts the vmctl guest and the peer into the initial state that method requires.
func (s *testbed) prepareFor(ctx context.Context, method string) error {
	switch method {
	case protected:
		return s.setProtection(ctx, "resume")
	case disksOnPeer:
		return errors.Join(s.setProtection(ctx, "restart"), s.setProtection(ctx, "none"))
	}
	if err := s.setProtection(ctx, "none"); err != nil || !s.peerHasDisks {
		return err
	}
	if _, err := s.vmctlHosts.at.RunVmctl(ctx, "migrate", lab.GuestName); err != nil { // leaves no copy of the disks on the source
		return err
	}
	s.vmctlHosts.at, s.vmctlHosts.to, s.peerHasDisks = s.vmctlHosts.to, s.vmctlHosts.at, false
	return nil
}

// setProtection sets the vmctl guest's protection level and waits until the level is in effect.
func (s *testbed) setProtection(ctx context.Context, level string) error {
	if _, err := s.vmctlHosts.at.RunVmctl(ctx, "vm", "set", lab.GuestName, "--protection", level); err != nil {
		return err
	}
	since := lab.ReplicaSyncedSince(time.Now())
	_, err := s.vmctlHosts.at.WaitForGuestState(ctx, waitTimeout, func(v api.VM) error {
		switch {
		case v.Protection.Level != level:
			return errors.New("the protection level has not changed yet")
		case level == "none":
			return nil
		case level == "restart":
			return lab.ReplicaSynced(v)
		}
		return errors.Join(since(v), lab.StandbyQEMUReady(v))
	})
	return err
}

func milliseconds(d time.Duration) float64 { return float64(d.Microseconds()) / 1000 }
