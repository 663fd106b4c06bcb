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

// waiting is a standby: a QEMU that waits beside the replica for the guest's state.
// Started with the replica's memory and disks, it executes nothing before a takeover
// has put it under the new epoch. Checkpoints are applied under it meanwhile.
type waiting struct {
	*state.Machine
	born     time.Time
	hardware string                 // hash of the spec it was started with
	files    map[string]os.FileInfo // memory, disks and QEMU's program, as they were opened
	cds      []string               // in its drives
	arrival  *arrival               // the guest that it waits for itself; nil: for a takeover
}

// Back-off between two starts of a standby that does not stay.
const (
	firstStart = time.Second
	lastStart  = 30 * time.Second
)

const (
	// killedBound is how long a killed standby may take to be gone.
	killedBound = 15 * time.Second
	// guardBound is how long its guard may take then, and to be ended if it does not.
	guardBound = time.Second
)

// keepWaiting keeps a standby beside the replica, until ctx ends. One that is
// ready then is left to the caller.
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

// fitWaiting ends a standby that runs and is not to, or could not take the guest.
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

// expect has a standby started while the first checkpoint is on its way: the memory that it
// waits on is filled under it.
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

// waitBase gives the memory that a standby may wait on, or why there is to be
// none.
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
	case status.Coming != "": // what is here beside it does not count any more
		return status.Coming, ""
	}
	return status.RAMPath, ""
}

// startWaiting starts the standby. No lease is needed: it executes nothing, and
// its guard lets it be claimed only under an epoch that is to come.
func (s *StandbySide) startWaiting(ctx context.Context, ram string) error {
	s.tell(api.StandbyStarting, "")
	// Until that was told, the files of a guest that has lost its protection could be deleted.
	if why := s.guest.Spec().NoStandby(); why != "" {
		s.tell(api.StandbyOff, why)
		return nil
	}
	prepared := s.guest.Now().Place.Prepared
	request := s.host.Runner.Request(s.guest, prepared+1, guard.Forever, vm.Options{Incoming: true, Replica: true, Offline: true})
	request.Layout.RAMFile = ram
	// The trial of the peer's state speaks for the QEMU that is installed now.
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

// newWaiting looks at the files before they are opened.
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

// unfit says why the standby could not take the guest as it is, with that memory.
func (w *waiting) unfit(g *state.Guest, ram string) string {
	if !slices.Equal(w.cds, vm.CDs(g.Spec(), g.Layout)) {
		return "the guest has another CD"
	}
	return w.misfit(g.Spec(), ram)
}

// misfit says why the standby could not take a checkpoint with that memory.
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

// IsWaiting says whether there is a standby.
func (s *StandbySide) IsWaiting() bool { return s.waiting != nil }

// EndWaiting ends the standby if there is one, and waits until it is gone. Why is
// for the log.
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
	case <-time.After(killedBound): // it hangs in the kernel; the next start says so
	}
	select {
	case <-w.Done():
	case <-time.After(guardBound): // its guard does not answer and would stand in the way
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
	s.host.Soon() // the owner shows it
}
