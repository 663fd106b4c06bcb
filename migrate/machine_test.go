package migrate

import (
	"context"
	"errors"
	"slices"
	"strings"
	"testing"
	"time"

	"vmctl/store/bubbletest"
	"vmctl/vm/wait"
)

var (
	liveKinds = []Kind{KindPreCopy, KindPostCopy}
	allKinds  = []Kind{KindPreCopy, KindPostCopy, KindOffline}
)

// scenario runs test once for each of the given migration kinds, with a fake clock.
func scenario(t *testing.T, name string, test func(*testing.T, *fake), kinds ...Kind) {
	t.Helper()
	for _, kind := range kinds {
		t.Run(string(kind)+"/"+name, func(t *testing.T) {
			bubbletest.Test(t, func(t *testing.T) { test(t, newFake(t, kind)) })
		})
	}
}

const reservationSteps = "[pre-migration] check set-pace [reservation] reserve lock check-capacity unlock "

// successSteps holds the steps of a successful migration of each kind.
var successSteps = map[Kind]string{
	KindPreCopy: reservationSteps + `change-pace [pre-copy] change-pace [stop-and-copy] switch-over [commitment] transfer transferred
		[activation] connect exited completed await-files clear-pace`,
	KindPostCopy: reservationSteps + `[pre-copy] [stop-and-copy] switch-over [commitment] transfer transferred
		[activation] connect exited [post-copy] connect completed await-files clear-pace`,
	KindOffline: reservationSteps + `[pre-copy] copy-disks [commitment] transfer transferred
		[activation] connect allow-start completed await-files clear-pace`,
}

func TestSuccess(t *testing.T) {
	summaries := map[Kind]string{
		KindPreCopy: "migrated web to node b in 0.2 s; the downtime was 0.03 s; 0.0 MB of its memory were sent in 1 round: " +
			"pre-migration 0.00 s, reservation 0.00 s, pre-copy 0.10 s, stop-and-copy 0.03 s, commitment 0.00 s, activation 0.06 s",
		KindPostCopy: "migrated web to node b in 0.1 s; the downtime was 0.03 s; 0.0 MB of its memory were sent: " +
			"pre-migration 0.00 s, reservation 0.00 s, pre-copy 0.00 s, stop-and-copy 0.03 s, commitment 0.00 s, activation 0.06 s, post-copy 0.00 s",
		KindOffline: "migrated web to node b in 0.0 s: pre-migration 0.00 s, reservation 0.00 s, pre-copy 0.00 s, commitment 0.00 s, activation 0.00 s",
	}
	scenario(t, "defaults", func(t *testing.T, f *fake) {
		status := f.wantDone()
		f.wantSteps(successSteps[f.kind])
		if got := status.Summary("web", "b"); got != summaries[f.kind] {
			t.Errorf("the summary is %q, want %q", got, summaries[f.kind])
		}
		if !slices.Equal(status.Warnings, []string{"from the check", "from the files"}) {
			t.Errorf("the warnings are %q", status.Warnings)
		}
		if offline := f.kind == KindOffline; status.Offline != offline || !offline && status.SentBytes != roundBytes {
			t.Errorf("stopped is %t and %d bytes were sent", status.Offline, status.SentBytes)
		}
	}, allKinds...)
	scenario(t, "dry run", func(t *testing.T, f *fake) {
		f.options.DryRun = true
		if status, err := f.run(); err != nil || status.Phase != DryRunPassed || len(status.Completed) != 1 {
			t.Errorf("got %+v, %v", status, err)
		}
		f.wantSteps("[pre-migration] check")
	}, allKinds...)
	scenario(t, "a drain does not wait for the activation", func(t *testing.T, f *fake) {
		f.options.Draining = true
		if status := f.wantDone(); f.count("connect") > 0 || status.Downtime != 0 {
			t.Errorf("the downtime is %v after the steps %q", status.Downtime, f.steps)
		}
	}, KindPreCopy, KindOffline)
	scenario(t, "a guest that the user paused stays paused", func(t *testing.T, f *fake) {
		f.state.Paused, f.options.Pause = true, f.kind == KindPreCopy
		f.answer(DestinationGuestState{Owned: true, HasProcess: true, Paused: true}, nil)
		if status := f.wantDone(); !status.Paused || status.Downtime != 0 {
			t.Errorf("got %+v", status)
		}
	}, liveKinds...)
}

// TestFailureAtEveryStep fails each step that can fail. Up to the transfer the source must keep the
// guest, and afterwards the migration must complete.
func TestFailureAtEveryStep(t *testing.T) {
	for _, step := range []string{"check", "reserve"} {
		scenario(t, step, func(t *testing.T, f *fake) {
			f.fail(step)
			if status, err := f.run(); err != errInjected || f.count("release") > 0 || f.count("allow-start") > 0 || len(status.Warnings) != 1 {
				t.Errorf("got %+v, %v after the steps %q", status, err, f.steps)
			}
		}, allKinds...)
	}
	for step, kinds := range map[string][]Kind{
		"check-capacity": allKinds, "pause": {KindPreCopy}, "copy-disks": {KindOffline}, "switch-over": liveKinds, "transfer": allKinds,
	} {
		scenario(t, step, func(t *testing.T, f *fake) {
			f.options.Pause = step == "pause"
			f.fail(step)
			f.wantAborted(errInjected.Error())
		}, kinds...)
	}
	scenario(t, "the transfer is not confirmed", func(t *testing.T, f *fake) {
		f.fail("transferred")
		if status := f.wantDone(); status.Downtime != 0 || f.count("connect") == 0 {
			t.Errorf("the downtime is %v after the steps %q", status.Downtime, f.steps)
		}
	}, allKinds...)
	scenario(t, "the source's QEMU does not exit", func(t *testing.T, f *fake) {
		f.fail("exited")
		f.wantDone()
	}, liveKinds...)
}

func TestCancellationAtEveryStep(t *testing.T) {
	for kind, all := range successSteps {
		steps := strings.Fields(all)
		for i, step := range steps {
			scenario(t, step, func(t *testing.T, f *fake) {
				f.on(step, f.cancel)
				switch {
				case i <= slices.Index(steps, "reserve"):
					if _, err := f.run(); !errors.Is(err, context.Canceled) || !f.State().Owned {
						t.Errorf("got %v after the steps %q", err, f.steps)
					}
				case i <= slices.Index(steps, "transfer"):
					f.wantAborted("the migration was cancelled")
				default:
					f.wantDone()
				}
			}, kind)
		}
	}
	scenario(t, "during the copy", func(t *testing.T, f *fake) {
		f.stall()
		time.AfterFunc(time.Hour, f.cancel)
		f.wantAborted("the migration was cancelled")
		f.wantElapsed(time.Hour)
	}, allKinds...)
}

func TestRollback(t *testing.T) {
	scenario(t, "a guest that does not fit is released before the next is checked", func(t *testing.T, f *fake) {
		f.fail("check-capacity")
		f.wantAborted(errInjected.Error())
		allowStart := map[Kind]string{KindOffline: "allow-start"}[f.kind]
		f.wantSteps("[pre-migration] check set-pace [reservation] reserve lock check-capacity release unlock release aftermath " +
			allowStart + " failed clear-pace")
	}, allKinds...)
	scenario(t, "a failed release does not hide the cause", func(t *testing.T, f *fake) {
		f.at["check-capacity"] = hang
		f.fail("release")
		f.wantAborted(context.DeadlineExceeded.Error())
		f.wantElapsed(capacityTimeout)
	}, allKinds...)
	scenario(t, "the error describes the guest's state", func(t *testing.T, f *fake) {
		f.fail("transfer")
		f.fail("aftermath")
		if failure := f.wantFailure(Aborted, "it stays on node a: injected failure; it is frozen"); failure.Hint != "Wait." {
			t.Errorf("the hint is %q", failure.Hint)
		}
	}, allKinds...)
	scenario(t, "a removal during the transfer is no migration", func(t *testing.T, f *fake) {
		f.at["transfer"] = func(context.Context) error {
			f.update(func(s *SourceGuestState) { s.Owned, s.Removed = false, true })
			return errInjected
		}
		if f.wantFailure(Removed, "it was removed during the migration"); f.count("connect") > 0 {
			t.Errorf("the steps are %q", f.steps)
		}
	}, allKinds...)
}

func TestCopyIsInterrupted(t *testing.T) {
	for cause, c := range map[string]struct {
		change func(*SourceGuestState)
		kinds  []Kind
	}{
		"it has stopped":                {func(s *SourceGuestState) { s.Running = false }, liveKinds},
		"this node no longer owns it":   {func(s *SourceGuestState) { s.Owned = false }, liveKinds},
		"it cannot be copied: no space": {func(s *SourceGuestState) { s.ResyncFailure = "no space" }, liveKinds},
		"it is being started":           {func(s *SourceGuestState) { s.ShouldRun = true }, []Kind{KindOffline}},
		"wrong machine type": {func(s *SourceGuestState) {
			s.Compat = QEMUCompatCheckResult{Refused: true, Problem: "wrong machine type"}
		}, []Kind{KindPreCopy}},
	} {
		scenario(t, cause, func(t *testing.T, f *fake) {
			f.stall()
			f.updateAfter(time.Second, c.change)
			f.wantAborted(cause)
			f.wantElapsed(time.Second)
		}, c.kinds...)
	}
	scenario(t, "removal", func(t *testing.T, f *fake) {
		f.stall()
		f.updateAfter(time.Second, func(s *SourceGuestState) { s.Running, s.Removed = false, true })
		f.wantFailure(Removed, "it was removed during the migration")
	}, allKinds...)
	scenario(t, "timeout", func(t *testing.T, f *fake) {
		f.stall()
		f.options.Timeout = 5 * time.Second
		if f.kind == KindPostCopy {
			f.wantAborted("its disks were not copied within 5s")
		} else {
			f.wantAborted("it was not copied within 5s")
		}
		f.wantElapsed(5 * time.Second)
		last := f.reports[len(f.reports)-1]
		if last.Phase != PreCopy || last.Disks != f.DiskProgress() || f.kind == KindPreCopy && last.MemoryFractionCopied != 0.5 {
			t.Errorf("the last progress report is %+v", last)
		}
	}, allKinds...)
	scenario(t, "the timeout ends with the copy", func(t *testing.T, f *fake) {
		f.options.Timeout = time.Second
		f.at["transfer"] = func(ctx context.Context) error { wait.Sleep(ctx, time.Minute); return nil }
		f.wantDone()
	}, allKinds...)
	scenario(t, "only continuous silence counts", func(t *testing.T, f *fake) {
		f.stall()
		f.state.Replication = nil
		f.reachable = func(at time.Duration) bool { return at > 8*time.Second && at <= 9*time.Second }
		f.wantAborted("node b has been unreachable for 10s")
		f.wantElapsed(9*time.Second + silenceTimeout)
	}, liveKinds...)
}

func TestActivation(t *testing.T) {
	unconfirmed := func(f *fake) {
		f.t.Helper()
		message := "node b owns it now, but has not reported it as running"
		if f.kind == KindOffline {
			message = "ownership was transferred to node b, which does not answer"
		}
		f.wantFailure(ActivationUnconfirmed, message)
		f.wantElapsed(startTimeout)
	}
	scenario(t, "no answer", func(t *testing.T, f *fake) {
		f.answer(DestinationGuestState{Owned: true, Running: true}, errInjected)
		unconfirmed(f)
	}, allKinds...)
	scenario(t, "neither a confirmation nor an answer", func(t *testing.T, f *fake) {
		f.fail("transferred")
		f.answer(DestinationGuestState{}, errInjected)
		unconfirmed(f)
	}, allKinds...)
	scenario(t, "the destination does not know that it is the owner", func(t *testing.T, f *fake) {
		f.answer(DestinationGuestState{Running: true}, nil)
		unconfirmed(f)
	}, allKinds...)
	scenario(t, "the takeover does not finish", func(t *testing.T, f *fake) {
		f.answer(DestinationGuestState{Owned: true, TakingOver: true}, nil)
		unconfirmed(f)
	}, allKinds...)
	scenario(t, "the source takes the guest back", func(t *testing.T, f *fake) {
		f.answer(DestinationGuestState{}, errInjected)
		f.updateAfter(5*time.Second, func(s *SourceGuestState) { s.Owned, s.Running = true, s.ShouldRun })
		f.wantFailure(Aborted, "it stays on node a: node b has failed at the end of the migration")
		if f.wantElapsed(5 * time.Second); f.count("release") == 0 {
			t.Errorf("want a rollback, got %q", f.steps)
		}
	}, allKinds...)
	scenario(t, "the source asks for the stopped guest", func(t *testing.T, f *fake) {
		f.answer(DestinationGuestState{}, errInjected)
		f.reachable = func(elapsed time.Duration) bool { return elapsed < 3*time.Second }
		f.wantFailure(Aborted, "it stays on node a: node b has failed at the end of the migration")
	}, KindOffline)
	scenario(t, "the stopped guest returns, and is to be started", func(t *testing.T, f *fake) {
		f.answer(DestinationGuestState{}, errInjected)
		f.updateAfter(5*time.Second, func(s *SourceGuestState) { s.Owned, s.ShouldRun = true, true })
		f.wantFailure(Aborted, "it stays on node a: node b has failed at the end of the migration")
		f.wantElapsed(5 * time.Second)
	}, KindOffline)
	scenario(t, "the guest was booted", func(t *testing.T, f *fake) {
		f.answer(DestinationGuestState{Owned: true, Running: true, Booted: true}, nil)
		f.wantFailure(MemoryLost, "node b could not resume it and has booted it from its disks")
	}, liveKinds...)
	scenario(t, "removal", func(t *testing.T, f *fake) {
		f.answer(DestinationGuestState{}, errInjected)
		f.updateAfter(time.Second, func(s *SourceGuestState) { s.Removed = true })
		f.wantFailure(Removed, "it was removed during the migration")
	}, allKinds...)
}

func TestPreCopy(t *testing.T) {
	busy := PreCopyRound{Bytes: 500e6, DirtyingPeriod: 5 * time.Second, TransferDuration: 5 * time.Second}
	scenario(t, "no convergence", func(t *testing.T, f *fake) {
		f.round, f.options.Bandwidth = busy, 1<<30
		f.wantAborted("it dirties 100.0 MB of memory per second and the link carries 100.0 MB")
		if want := (ThrottleSettings{Interval: roundInterval, Slowdown: 0.5, MaxSlowdown: 0.5, Rate: 1 << 30}); f.lastPace != want {
			t.Errorf("the pace is %+v, want %+v", f.lastPace, want)
		}
		warnings := strings.Join(f.reports[len(f.reports)-1].Warnings, "\n")
		for _, want := range []string{"throttling it by 25 %", "throttling it by 50 %", "the allowed downtime is now 2s"} {
			if !strings.Contains(warnings, want) {
				t.Errorf("the warnings lack %q:\n%s", want, warnings)
			}
		}
	}, KindPreCopy)
	scenario(t, "throttling makes it converge", func(t *testing.T, f *fake) {
		quiet := f.round
		f.round = busy
		f.on("change-pace", func() {
			if f.count("change-pace") == 3 { // the first two changes set the round interval and the maximum slowdown
				f.round = quiet
			}
		})
		if status := f.wantDone(); status.Slowdown != slowdownStep || status.Rounds != maxStalledRounds+2 {
			t.Errorf("got %+v", status)
		}
	}, KindPreCopy)
	scenario(t, "a distant destination raises the allowed downtime", func(t *testing.T, f *fake) {
		f.round = PreCopyRound{Bytes: roundBytes, DirtyingPeriod: time.Second, TransferDuration: 300 * time.Millisecond, Rate: 100e6}
		if status := f.wantDone(); status.Slowdown != 0 || !strings.Contains(status.Warnings[1], "a fixed overhead of 300ms") {
			t.Errorf("got %+v", status)
		}
	}, KindPreCopy)
	scenario(t, "no round completes", func(t *testing.T, f *fake) {
		f.overrun = "too busy"
		f.wantAborted("pre-copy does not converge (too busy); raise --max-slowdown, or use --mode stop")
	}, KindPreCopy)
	scenario(t, "mode stop counts the whole pause as downtime", func(t *testing.T, f *fake) {
		f.round, f.options.Pause = busy, true
		f.remote = func(at time.Duration) (DestinationGuestState, error) {
			return DestinationGuestState{Owned: true, Paused: at < time.Second, Running: at >= time.Second}, nil
		}
		if status := f.wantDone(); status.Paused || status.Rounds != 1 || status.Downtime != time.Second {
			t.Errorf("got %+v", status)
		}
	}, KindPreCopy)
	scenario(t, "the user unpauses the guest in mode stop", func(t *testing.T, f *fake) {
		f.options.Pause = true
		f.updateAfter(roundInterval/2, func(s *SourceGuestState) { s.Paused, s.UnpauseAfterMigration = false, false })
		if status := f.wantDone(); status.Downtime != fakeDowntime {
			t.Errorf("the downtime is %v", status.Downtime)
		}
	}, KindPreCopy)
	scenario(t, "it waits for a pending compatibility check", func(t *testing.T, f *fake) {
		f.state.Compat = QEMUCompatCheckResult{}
		f.updateAfter(2*compatCheckTimeout, func(s *SourceGuestState) { s.Compat.Passed = true })
		f.wantDone()
		f.wantElapsed(2 * compatCheckTimeout)
	}, KindPreCopy)
	scenario(t, "the compatibility check keeps failing", func(t *testing.T, f *fake) {
		f.state.InSync, f.state.Compat = false, QEMUCompatCheckResult{Problem: "no QEMU"}
		f.updateAfter(2*compatCheckTimeout, func(s *SourceGuestState) { s.InSync = true })
		f.wantAborted("no QEMU")
		f.wantElapsed(3 * compatCheckTimeout)
	}, KindPreCopy)
	scenario(t, "it proceeds without a slow standby", func(t *testing.T, f *fake) {
		f.standby = func(time.Duration) (bool, string) { return true, "" }
		f.wantDone()
		f.wantElapsed(standbyTimeout)
	}, KindPreCopy)
	scenario(t, "a standby's failure is remembered during its retry", func(t *testing.T, f *fake) {
		f.standby = func(at time.Duration) (bool, string) {
			if at < time.Second {
				return true, "it could not start: no bridge"
			}
			return true, ""
		}
		f.wantAborted("its QEMU on node b could not start: no bridge")
		f.wantElapsed(standbyRetryTimeout)
	}, KindPreCopy)
	scenario(t, "a standby's retry succeeds", func(t *testing.T, f *fake) {
		f.standby = func(at time.Duration) (bool, string) { return at < 30*time.Second, "it could not start" }
		f.wantDone()
		f.wantElapsed(30 * time.Second)
	}, KindPreCopy)
}

func TestPostCopy(t *testing.T) {
	// fetchThen makes the destination fetch memory for a second, and then give another answer.
	fetchThen := func(f *fake, state DestinationGuestState, err error) {
		f.remote = func(at time.Duration) (DestinationGuestState, error) {
			if at < time.Second {
				return DestinationGuestState{Owned: true, HasProcess: true, Running: true, Fetching: true, Fetched: 0.75}, nil
			}
			return state, err
		}
	}
	arrived := DestinationGuestState{Owned: true, HasProcess: true, Running: true}
	scenario(t, "it serves memory despite a cancellation", func(t *testing.T, f *fake) {
		fetchThen(f, arrived, nil)
		time.AfterFunc(time.Second/2, f.cancel)
		f.wantDone()
		f.wantElapsed(time.Second)
		if last := f.reports[len(f.reports)-1]; last.Phase != PostCopy || last.MemoryFractionCopied != 0.75 || last.SentBytes != roundBytes {
			t.Errorf("the last progress report is %+v", last)
		}
	}, KindPostCopy)
	scenario(t, "the destination's agent restarts twice", func(t *testing.T, f *fake) {
		f.remote = func(at time.Duration) (DestinationGuestState, error) {
			if at%(50*time.Second) > time.Second {
				return DestinationGuestState{}, errInjected
			}
			state := arrived
			state.Fetching = at < 100*time.Second
			return state, nil
		}
		f.wantDone()
	}, KindPostCopy)
	scenario(t, "the destination becomes unreachable", func(t *testing.T, f *fake) {
		fetchThen(f, DestinationGuestState{}, errInjected)
		failure := f.wantFailure(MemoryUnconfirmed, "it runs on node b, which does not report whether all memory has arrived: injected failure")
		f.wantElapsed(time.Second + startTimeout)
		if failure.Hint != "Keep this node up, and see `vmctl vm show web`." {
			t.Errorf("the hint is %q", failure.Hint)
		}
	}, KindPostCopy)
	scenario(t, "the guest stops", func(t *testing.T, f *fake) {
		fetchThen(f, DestinationGuestState{Owned: true}, nil)
		f.wantFailure(MemoryLost, "it stopped on node b before all of its memory had arrived")
		f.wantElapsed(time.Second + silenceTimeout)
	}, KindPostCopy)
	scenario(t, "the source still holds memory", func(t *testing.T, f *fake) {
		f.serving = true
		fetchThen(f, arrived, nil)
		f.wantFailure(MemoryLost, "it runs on node b, but has not fetched all of its memory from this node")
		f.wantElapsed(time.Second + servingTimeout)
	}, KindPostCopy)
	scenario(t, "removal", func(t *testing.T, f *fake) {
		f.on("[post-copy]", func() { f.update(func(s *SourceGuestState) { s.Removed = true }) })
		f.wantFailure(Removed, "it was removed during the migration")
	}, KindPostCopy)
}

func TestOffline(t *testing.T) {
	scenario(t, "a current replica is not copied again", func(t *testing.T, f *fake) {
		f.reusable = true
		f.wantDone()
		f.wantSteps(strings.Replace(successSteps[KindOffline], "copy-disks", "", 1))
	}, KindOffline)
	scenario(t, "the mode does not apply to a stopped guest", func(t *testing.T, f *fake) {
		f.options.PostCopy, f.options.Pause = true, true
		f.wantDone()
		f.wantSteps(successSteps[KindOffline])
	}, KindOffline)
	scenario(t, "a failover during the copy completes the migration", func(t *testing.T, f *fake) {
		f.stall()
		f.updateAfter(time.Second, func(s *SourceGuestState) { s.Owned = false })
		f.wantDone()
		f.wantSteps(reservationSteps + "[pre-copy] copy-disks [activation] connect allow-start completed await-files clear-pace")
	}, KindOffline)
}

func TestTimeline(t *testing.T) {
	var c phaseTimeline
	at := time.Unix(100, 0)
	for _, p := range []Phase{PreMigration, Reservation, PreCopy} {
		c.Enter(p, at)
		if c.Phase() != p {
			t.Errorf("the phase is %s, want %s", c.Phase(), p)
		}
		at = at.Add(time.Second)
	}
	c.End(at.Add(time.Second))
	want := []PhaseDuration{{PreMigration, time.Second}, {Reservation, time.Second}, {PreCopy, 2 * time.Second}}
	if !slices.Equal(c.Completed(), want) || c.Phase() != "" {
		t.Errorf("completed phases %v, current phase %q", c.Completed(), c.Phase())
	}
}
