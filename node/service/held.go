package service

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"golang.org/x/sys/unix"

	"vmctl/node/api"
	"vmctl/node/guest"
	"vmctl/node/state"
	"vmctl/node/task"
	"vmctl/vm"
)

// FTBenchmark measures the overhead that fault tolerance, with its output buffering, would have for
// a guest.
type Holder struct{ *Commands }

// Limits on the length of a measurement, and the share of it that measures the baseline.
const (
	shortestHeld = 5 * time.Second
	longestHeld  = time.Hour
	beforeHeld   = 4 // the first quarter
)

// TryHeld implements api.Holder.
func (h *Holder) TryHeld(ctx context.Context, name string, options api.HeldOptions, tell func(api.HeldTrial)) (api.HeldTrial, error) {
	span := time.Duration(options.Seconds * float64(time.Second))
	trial := api.HeldTrial{VM: name, State: api.HeldMeasuring}
	if span < shortestHeld || span > longestHeld {
		return trial, api.Errorf(api.Usage, "a trial lasts from %v to %v, not %v", shortestHeld, longestHeld, span)
	}
	g, err := h.ownGuest(name)
	if err != nil {
		return trial, err
	}
	switch now := g.Now(); {
	case now.Level() == vm.ProtectFT:
		return trial, api.Errorf(api.Conflict, "%s has protection ft", name).WithHint("`vmctl vm show %s` says how long its output is held.", name)
	case now.Level() != vm.ProtectResume:
		return trial, api.Errorf(api.Conflict, "try ft with %s: it is not protected at the level resume at present", name).
			WithHint("Run `vmctl vm set %s --protection resume`, and then `vmctl vm wait %s --state synced`.", name, name)
	case now.Record.Spec.UsesVhost():
		return trial, api.Errorf(api.Conflict, "try ft with %s: its NICs use vhost-net, which bypasses output buffering", name).
			WithHint("Stop it, run `vmctl vm set %s --vhost=false`, and start it again.", name)
	case now.Phase != state.Synced || now.Protector == nil:
		return trial, api.Errorf(api.Conflict, "try ft with %s: it has to run, with its replica in sync", name).WithHint("`vmctl vm show %s` says what is missing.", name)
	}
	report := func(done time.Duration) {
		trial.Progress = min(1, float64(done)/float64(span))
		tell(trial)
	}
	before := span / beforeHeld
	if trial.Before, err = measure(ctx, g, before, report); err != nil {
		return trial, err
	}
	taken := false
	g.Change(func(s *state.State) {
		if taken = !s.Trying; taken {
			s.Trying = true
		}
	})
	if !taken {
		return trial, api.Errorf(api.Conflict, "somebody else tries ft with %s", name)
	}
	defer g.Change(func(s *state.State) { s.Trying = false })
	trial.State = api.HeldHolding
	if trial.With, err = measure(ctx, g, span-before, func(done time.Duration) { report(before + done) }); err != nil {
		return trial, err
	}
	median, p99, held := g.Protect.Output.Delay()
	if !held {
		return trial, api.Errorf(api.Failed, "the output of %s could not be held", name).WithHint("`vmctl events --vm %s` says why.", name)
	}
	trial.Latency = api.Output{MedianMS: milliseconds(median), P99MS: milliseconds(p99)}
	trial.State, trial.Progress, trial.DroppedBytes = api.HeldDone, 1, g.Protect.Output.Dropped()
	trial.Level, trial.Reason = advise(trial, g.Spec().Protection.Latency())
	return trial, nil
}

// recommendLevel returns the protection level that suits the measured guest, and the reason.
func advise(trial api.HeldTrial, latency time.Duration) (level, reason string) {
	const mostStopped, mostTimes = 0.6, 2
	wanted := milliseconds(latency)
	switch {
	case trial.With.Stopped > mostStopped:
		return vm.ProtectResume, fmt.Sprintf("it would stand still for %.0f %% of its time", 100*trial.With.Stopped)
	case trial.Latency.P99MS == 0:
		return vm.ProtectResume, "it sent nothing, so the cost of ft is not known; try again while clients use it"
	case trial.DroppedBytes > 0:
		return vm.ProtectResume, "it sends more than can be held"
	case trial.Latency.MedianMS > mostTimes*wanted:
		return vm.ProtectResume, fmt.Sprintf("its answers would take %.0f ms longer, and not %.0f", trial.Latency.MedianMS, wanted)
	}
	return vm.ProtectFT, fmt.Sprintf("its answers take %.0f ms longer, and none is taken back", trial.Latency.MedianMS)
}

// measureOverhead measures the cost of the guest's checkpoints for the given time.
func measure(ctx context.Context, g *guest.Guest, span time.Duration, tell func(time.Duration)) (cost api.HeldCost, err error) {
	began, busy := time.Now(), processorTime()
	sent, received, known := vm.TrafficOf(g.Spec())
	var last uint64
	var pauses []time.Duration
	var stood time.Duration
	var told time.Time
	for time.Since(began) < span {
		if ctx.Err() != nil {
			return cost, context.Cause(ctx)
		}
		protector := g.Now().Protector
		if protector == nil {
			return cost, errors.New("the guest is not protected any more")
		}
		if r := protector.Last(); r.Sequence != last {
			if last != 0 {
				pauses, stood = append(pauses, r.Pause), stood+r.Pause
				cost.BytesSecond += r.Bytes
			}
			last = r.Sequence
		}
		if time.Since(told) > time.Second/2 {
			told = time.Now()
			tell(time.Since(began))
		}
		task.Pause(ctx, time.Second/200)
	}
	seconds := time.Since(began).Seconds()
	if out, in, ok := vm.TrafficOf(g.Spec()); ok && known {
		cost.Traffic = &api.HeldTraffic{Sent: float64(out-sent) / seconds, Received: float64(in-received) / seconds}
	}
	cost.CPU = (processorTime() - busy).Seconds() / seconds
	cost.BytesSecond = int64(float64(cost.BytesSecond) / seconds)
	cost.Checkpoints, cost.Stopped = float64(len(pauses))/seconds, stood.Seconds()/seconds
	if len(pauses) > 0 {
		slices.Sort(pauses)
		cost.PauseMS = milliseconds(pauses[len(pauses)/2])
	}
	return cost, nil
}

// processCPUTime returns the CPU time used by this process.
func processorTime() time.Duration {
	var used unix.Rusage
	if err := unix.Getrusage(unix.RUSAGE_SELF, &used); err != nil {
		return 0
	}
	return time.Duration(used.Utime.Nano() + used.Stime.Nano())
}

// ftRecoveryWarnings warns about an ft guest whose recovery action does not resume it, so that it
// pays for output buffering without any benefit.
func heldInVain(s vm.Spec) []string {
	if s.Protection.Level != vm.ProtectFT || s.Recovery.Action == vm.RecoverResume {
		return nil
	}
	return []string{fmt.Sprintf("with --recovery %s a takeover loses the memory and the connections of %s, although it has protection ft: use --recovery resume", s.Recovery.Action, s.Name)}
}
