package replication

import (
	"context"
	"errors"
	"fmt"
	"os"
	"slices"
	"time"

	"vmctl/node/api"
	"vmctl/node/events"
	"vmctl/node/records"
	"vmctl/node/state"
	"vmctl/snapshot/checkpoint"
	"vmctl/vm"
	"vmctl/vm/guard"
)

// standbyQEMU is a pre-started QEMU that waits for the guest's device state. It has the replica's
// memory image and disks open while checkpoints are applied to them. It executes no guest code
// until a failover has claimed it under the new epoch.
type waiting struct {
	*state.Machine
	born     time.Time
	hardware string                 // hash of the spec it was started with
	files    map[string]os.FileInfo // memory image, disks and QEMU binary at the time of the start
	cds      []string               // CD images in its drives
	arrival  *arrival               // the post-copy migration it waits for; nil if it waits for a failover
}

// Range of the backoff between restarts of a failing standby.
const (
	firstStart = time.Second
	lastStart  = 30 * time.Second
)

const (
	// standbyKillTimeout is how long a killed standby may take to exit.
	killedBound = 15 * time.Second
	// guardExitTimeout is how long its guard may then take to exit, and also limits killing a stuck
	// guard.
	guardBound = time.Second
)

// maintainStandby keeps a standby running for the replica until ctx is canceled. A standby that is
// ready at that point is left running for the caller.
func (s *StandbySide) keepWaiting(ctx context.Context) {
	ticker := time.NewTicker(candidateEvery)
	defer ticker.Stop()
	wait, hold := firstStart, time.Time{}
	for {
		seen, changed := s.guest.Watch()
		if a := s.arrivals.take(); a != nil && ctx.Err() == nil {
			s.Ahead().keepArrival(ctx, a)
		}
		if ctx.Err() != nil {
			return
		}
		ram, reason := s.waitBase(ctx)
		if ctx.Err() == nil {
			s.fitWaiting(ram, reason)
		}
		var dead <-chan struct{}
		if s.waiting != nil {
			dead = s.waiting.Done()
		}
		switch {
		case ctx.Err() != nil:
			return
		case reason != "":
			s.tell(api.StandbyOff, reason)
		case s.waiting == nil && time.Now().After(hold):
			if err := s.startWaiting(ctx, ram); err == nil {
				continue
			} else if ctx.Err() == nil {
				s.tellFailed(fmt.Errorf("%s: %w", records.StandbyFailed, err))
				hold, wait = time.Now().Add(wait), min(2*wait, lastStart)
			}
		}
		if reason != "" && s.waiting == nil && (seen.Replica == nil || seen.Dormant()) && awaitChange(ctx, changed, s.expecting) {
			continue
		}
		select {
		case <-ticker.C:
		case <-s.expecting:
		case <-dead:
			end, _ := s.waiting.Ended()
			if time.Since(s.waiting.born) > lastStart {
				wait = firstStart
			}
			s.EndWaiting("")
			s.tellFailed(fmt.Errorf("it stopped: %s", end))
			hold, wait = time.Now().Add(wait), min(2*wait, lastStart)
		case <-ctx.Done():
			return
		}
	}
}

// stopStandbyIfUnfit stops the standby if reason is not empty or the standby could not resume the
// guest.
func (s *StandbySide) fitWaiting(ram, reason string) {
	if s.waiting == nil {
		return
	}
	if reason == "" {
		reason = s.waiting.unfit(s.guest, ram)
	}
	if _, ended := s.waiting.Ended(); reason != "" && !ended {
		s.EndWaiting(reason)
	}
}

// expectFirstCheckpoint triggers the start of a standby while the first checkpoint is still being
// transferred. The memory image is filled while the standby has it open.
func (s *StandbySide) expect(ctx context.Context, replica *checkpoint.Replica) {
	if s.guest.Spec().NoStandby() != "" {
		return
	}
	if err := replica.Expect(ctx); err != nil {
		s.guest.Log.Info("the guest's standby starts when its first checkpoint is here", "reason", err)
		return
	}
	select {
	case s.expecting <- struct{}{}:
	default:
	}
}

// standbyRAM returns the path of the memory image for a standby, or the reason why there should be
// no standby.
func (s *StandbySide) waitBase(ctx context.Context) (ram, reason string) {
	now := s.guest.Now()
	if why := now.Record.Spec.NoStandby(); why != "" {
		return "", why
	}
	if now.Replica == nil || now.Place.Prepared == 0 {
		return "", "this node has no replica"
	}
	status, err := now.Replica.Status(ctx)
	switch {
	case err != nil:
		return "", "the replica does not answer: " + err.Error()
	case !status.Complete && status.Coming == "":
		return "", "the replica has no checkpoint yet"
	case len(now.Place.Disks) != len(now.Record.Spec.Disks):
		return "", "the guest has other disks than its replica"
	case now.Lacks != "":
		return "", now.Lacks
	case status.Coming != "": // the incoming image supersedes the existing one
		return status.Coming, ""
	}
	return status.RAMPath, ""
}

// startStandby starts the standby. It needs no lease, because it executes no guest code and its
// guard only allows a claim under a future epoch.
func (s *StandbySide) startWaiting(ctx context.Context, ram string) error {
	s.tell(api.StandbyStarting, "")
	// Check again: until the status was set, the files of a guest that had lost its protection
	// could have been deleted.
	if why := s.guest.Spec().NoStandby(); why != "" {
		s.tell(api.StandbyOff, why)
		return nil
	}
	prepared := s.guest.Now().Place.Prepared
	request := s.host.Runner.Request(s.guest, prepared+1, guard.Forever, vm.Options{Incoming: true, Replica: true, Offline: true})
	request.Layout.RAMFile = ram
	// Track the QEMU binary too, because the compatibility check only covers the version installed
	// now.
	w, err := newWaiting(request.Spec, append(vm.Files(request.Spec, request.Layout, true), ram, s.host.Runner.Host.QEMU))
	if err != nil {
		return err
	}
	w.cds = vm.CDs(request.Spec, request.Layout)
	m := &state.Machine{Epoch: prepared}
	if m.Machine, err = vm.Start(ctx, s.host.Runner.Platform, request); err != nil {
		return err
	}
	w.Machine = m
	s.waiting = w
	s.tell(api.StandbyReady, "")
	name := s.guest.Name()
	s.host.Journal.Record(events.Info, "standby-ready", name, fmt.Sprintf("the standby of %s is ready on this node: process %d, started in %d ms", name, m.Guard().PID(), time.Since(w.born).Milliseconds()))
	return nil
}

// newStandbyQEMU records the identity of the files before QEMU opens them.
func newWaiting(spec vm.Spec, files []string) (*waiting, error) {
	w := &waiting{born: time.Now(), hardware: string(records.Hardware(spec)), files: map[string]os.FileInfo{}}
	for _, path := range files {
		info, err := os.Stat(path)
		if err != nil {
			return nil, err
		}
		w.files[path] = info
	}
	return w, nil
}

// unfitReason returns why the standby could not resume the guest with the memory image ram, or ""
// if it could. Unlike mismatch, it also checks the CD drives.
func (w *waiting) unfit(g *state.Guest, ram string) string {
	if !slices.Equal(w.cds, vm.CDs(g.Spec(), g.Layout)) {
		return "the guest has another CD"
	}
	return w.misfit(g.Spec(), ram)
}

// mismatch returns how spec, ram or the open files differ from those that the standby was started
// with, or "" if they match.
func (w *waiting) misfit(spec vm.Spec, ram string) string {
	if w.hardware != string(records.Hardware(spec)) {
		return "the hardware of the guest has changed"
	}
	if _, ok := w.files[ram]; !ok {
		return "the memory image of the replica was replaced"
	}
	for path, was := range w.files {
		now, err := os.Stat(path)
		if err != nil || !os.SameFile(was, now) || was.Size() != now.Size() {
			return fmt.Sprintf("the file %s was replaced", path)
		}
	}
	return ""
}

// HasStandby reports whether a standby exists.
func (s *StandbySide) IsWaiting() bool { return s.waiting != nil }

// StopStandby kills the standby, if any, and waits for it to exit. reason is logged and shown in
// the standby's status.
func (s *StandbySide) EndWaiting(why string) {
	w := s.waiting
	if w == nil {
		return
	}
	s.waiting = nil
	w.KillNow()
	if w.arrival != nil {
		w.arrival.end()
	}
	select {
	case <-w.Guard().Dead():
	case <-time.After(killedBound): // stuck in the kernel; the next start reports it
	}
	select {
	case <-w.Done():
	case <-time.After(guardBound): // an unresponsive guard would block the next start
		ctx, cancel := context.WithTimeout(context.Background(), guardBound)
		defer cancel()
		if err := guard.EndStuck(ctx, s.guest.Layout.GuardConfig()); err != nil && !errors.Is(err, guard.ErrGone) {
			s.guest.Log.Warn("the guard of the guest's standby does not stop", "error", err)
		}
	}
	w.Close()
	s.host.Runner.Sweep(s.guest)
	s.tell(api.StandbyOff, why)
	s.guest.Log.Info("the guest's standby was stopped", "reason", why)
}

func (s *StandbySide) tellFailed(err error) {
	reason, name := events.OneLine(err.Error()), s.guest.Name()
	s.tell(api.StandbyOff, reason)
	s.host.Journal.Record(events.Warning, "standby-failed", name, fmt.Sprintf("%s has no standby on this node, so a takeover must start a new QEMU and takes longer: %s", name, reason))
}

func (s *StandbySide) tell(word, reason string) {
	told := records.Standby{State: word, Reason: reason}
	if s.guest.Now().Standby == told {
		return
	}
	s.guest.Change(func(s *state.State) { s.Standby = told })
	s.host.Soon() // the owner displays the status
}
