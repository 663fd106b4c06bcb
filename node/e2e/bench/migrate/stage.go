package main

import (
	"context"
	"errors"
	"fmt"
	"strings"
	"time"

	"vmctl/node/api"
	"vmctl/node/e2e/lab"
)

// waitTimeout limits every wait for a guest.
const patience = 5 * time.Minute

// firstDatagramTimeout limits the wait for a guest's first datagram after a migration or a resume.
const awake = 20 * time.Second

// load describes a guest's size and workload.
type load struct {
	name   string
	memory string // RAM in MiB
	work   string // kernel arguments that configure the workload
}

var loads = []load{
	{"idle", "224", "guest.memory=4M guest.idle=92M guest.dirty=64K guest.every=100"},
	{"10 MB/s", "224", "guest.memory=32M guest.idle=64M guest.dirty=10M"},
	{"idle, 1 GiB", "1024", "guest.memory=4M guest.idle=840M guest.dirty=64K guest.every=100"},
	{"idle, 4 GiB", "4096", "guest.memory=4M guest.idle=3400M guest.dirty=64K guest.every=100"},
}

// datagramRate is the number of datagrams that a guest sends per second.
const rate = 100

// placement holds a guest's current host and its next migration destination.
type side struct{ at, to *lab.Host }

// testbed holds the vmctl guest and the plain QEMU guest. Only one of them runs at a time.
type stage struct {
	lab          *lab.Lab
	ours, theirs side
	vm           api.VM
	plain        plain
	speed        int  // link speed, bit/s
	left         bool // the peer may still have the vmctl guest's disks
}

func (s *stage) begin(ctx context.Context, files lab.GuestFiles, load load) (err error) {
	if err := errors.Join(s.lab.HugeRAM(4<<30), s.lab.Form(ctx)); err != nil {
		return err
	}
	line := fmt.Sprintf("%s guest.rate=%d %s", lab.BenchLine(), rate, load.work)
	if s.vm, err = s.ours.at.CreateBenchGuest(ctx, files, "--protection", "none", "--memory", load.memory+"M", "--append", line); err != nil {
		return err
	}
	if _, err = s.lab.WaitAnswer(ctx, patience); err != nil {
		return err
	}
	if _, err := s.ours.at.CLI(ctx, "vm", "pause", lab.GuestName); err != nil {
		return err
	}
	s.plain = plain{lab: s.lab, files: files, memory: load.memory, line: strings.Replace(line, "guest.ip="+lab.GuestAddr, "guest.ip=10.77.0.200", 1)}
	return s.plain.begin(ctx, s.theirs.at)
}

func (s *stage) end() { s.plain.end() }

// setLink limits both hosts' outgoing traffic to 1 Gbit/s if slow is set, and removes the limit
// otherwise.
func (s *stage) link(ctx context.Context, slow bool) error {
	s.speed = 100 * gigabit
	if slow {
		s.speed = gigabit
	}
	for _, h := range []*lab.Host{s.lab.A, s.lab.B} {
		if err := h.Fast(ctx); err != nil {
			return err
		}
		if slow {
			if err := h.Slow(ctx, gigabit); err != nil {
				return err
			}
		}
	}
	return nil
}

// migrate resumes the guest that belongs to method, migrates it to the other host, and pauses it
// again. The other guest stays paused.
func (s *stage) move(ctx context.Context, way string) (sample Sample, err error) {
	where := &s.ours
	uuid := s.vm.UUID
	if way == byQEMU {
		where, uuid = &s.theirs, plainUUID
		err = s.plain.resume(ctx)
		defer func() { err = errors.Join(err, s.plain.stop(ctx)) }()
	} else {
		_, err = where.at.CLI(ctx, "vm", "unpause", lab.GuestName)
		defer func() {
			_, failed := where.at.CLI(ctx, "vm", "pause", lab.GuestName)
			err = errors.Join(err, failed)
		}()
		if err == nil {
			err = s.protect(ctx, way)
		}
	}
	if err != nil {
		return sample, err
	}
	recorder, err := s.lab.Record(ctx, uuid)
	if err != nil {
		return sample, err
	}
	defer recorder.Stop()
	time.Sleep(time.Second)
	if _, err := recorder.WaitOn(ctx, where.at.Name, time.Time{}, awake); err != nil && way == byQEMU && ctx.Err() == nil {
		return s.lose(ctx) // hung since its previous migration
	} else if err != nil {
		return sample, err
	}
	began := time.Now()
	sample = Sample{Way: way, Time: began}
	if way == byQEMU {
		sample.Sent, sample.Start, err = s.plain.move(ctx, where.to, s.speed)
	} else {
		var m api.Migration
		m, err = where.at.API().Migrate(ctx, lab.GuestName, api.MigrationOptions{MaxSlowdown: 0.5}, func(api.Migration) error { return nil })
		sample.Sent = float64(m.SentBytes) / 1e6
	}
	if err != nil {
		return sample, err
	}
	sample.Total = milliseconds(time.Since(began))
	stint, err := recorder.WaitOn(ctx, where.to.Name, began, awake)
	if err != nil && way == byQEMU && ctx.Err() == nil {
		return s.lose(ctx)
	}
	if err != nil {
		return sample, err
	}
	stints := recorder.Stints()
	before := stints[len(stints)-2]
	sample.Gap = milliseconds(stint.First.Sub(before.Last))
	if sample.Lost = stint.Token != before.Token; sample.Lost && way != byQEMU {
		return sample, fmt.Errorf("the guest was booted anew: %+v, then %+v", before, stint)
	}
	where.at, where.to = where.to, where.at
	if way != byQEMU {
		s.left = way == protected
	}
	return sample, nil
}

// rebootLostGuest restarts the hung plain QEMU guest and returns a sample marked as lost.
func (s *stage) lose(ctx context.Context) (Sample, error) {
	s.plain.end()
	return Sample{Way: byQEMU, Time: time.Now(), Lost: true}, s.plain.begin(ctx, s.theirs.at)
}

// prepareFor puts the vmctl guest and the peer into the initial state that method requires.
func (s *stage) protect(ctx context.Context, way string) error {
	switch way {
	case protected:
		return s.set(ctx, "resume")
	case there:
		return errors.Join(s.set(ctx, "restart"), s.set(ctx, "none"))
	}
	if err := s.set(ctx, "none"); err != nil || !s.left {
		return err
	}
	if _, err := s.ours.at.CLI(ctx, "migrate", lab.GuestName); err != nil { // leaves no disks behind
		return err
	}
	s.ours.at, s.ours.to, s.left = s.ours.to, s.ours.at, false
	return nil
}

// setProtection sets the vmctl guest's protection level and waits until the level is in effect.
func (s *stage) set(ctx context.Context, level string) error {
	if _, err := s.ours.at.CLI(ctx, "vm", "set", lab.GuestName, "--protection", level); err != nil {
		return err
	}
	since := lab.SyncedSince(time.Now())
	_, err := s.ours.at.WaitState(ctx, patience, func(v api.VM) error {
		switch {
		case v.Protection.Level != level:
			return errors.New("the protection does not change")
		case level == "none":
			return nil
		case level == "restart":
			return lab.Synced(v)
		}
		return errors.Join(since(v), lab.Covered(v))
	})
	return err
}

func milliseconds(d time.Duration) float64 { return float64(d.Microseconds()) / 1000 }
