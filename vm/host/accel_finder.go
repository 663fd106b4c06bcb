package host

import (
	"context"
	"log/slog"
	"sync"
	"time"
)

// AccelDetector tracks which accelerator works on this host. It probes KVM repeatedly until the
// result is conclusive.
type Finder struct {
	path    string // cache file; if it is unusable, KVM is just probed again
	subject subject
	prove   func(context.Context, time.Duration) (Result, error)
	log     *slog.Logger

	mu       sync.Mutex
	result   Result
	settled  sync.Once
	answered chan struct{} // closed when further waiting for a result is pointless
	wanted   chan struct{} // a caller is waiting, so skip the backoff
}

// DetectAccel returns a detector with an initial result, taken from the cache file at path or from
// a probe of at most three seconds. The cache is valid until the host reboots or its kernel, KVM
// modules, QEMU or firmware change. An inconclusive result stays pending until Run resolves it.
// DetectAccel fails only if ctx ends or QEMU cannot be started.
func Find(ctx context.Context, path, qemu, firmware string, log *slog.Logger) (*Finder, error) {
	return find(ctx, path, identify(ctx, qemu, firmware), deviceFault("/dev/kvm") == "", log, func(ctx context.Context, bound time.Duration) (Result, error) {
		return Prove(ctx, qemu, firmware, bound)
	})
}

// detectAccel implements DetectAccel. The cache is used only if deviceOK reports that /dev/kvm is
// usable.
func find(ctx context.Context, path string, s subject, opens bool, log *slog.Logger, prove func(context.Context, time.Duration) (Result, error)) (*Finder, error) {
	f := &Finder{path: path, subject: s, prove: prove, log: log, answered: make(chan struct{}), wanted: make(chan struct{}, 1)}
	if r, ok := recall(path, s); ok && opens {
		f.learn(r, quick)
		return f, nil
	}
	return f, f.try(ctx, quick)
}

func (f *Finder) try(ctx context.Context, bound time.Duration) error {
	r, err := f.prove(ctx, bound)
	if err != nil {
		return err
	}
	f.learn(r, bound)
	if r.Pending || r.Passing {
		return nil
	}
	if err := remember(f.path, memory{Subject: f.subject, Result: r}); err != nil {
		f.log.Warn("the next start tests KVM again", "error", err)
	}
	return nil
}

func (f *Finder) learn(r Result, bound time.Duration) {
	f.mu.Lock()
	defer f.mu.Unlock()
	if r != f.result {
		r.report(f.log)
	}
	f.result = r
	if !r.Pending || bound >= long {
		f.settled.Do(func() { close(f.answered) })
	}
}

// Current returns the latest result without blocking.
func (f *Finder) Now() Result {
	f.mu.Lock()
	defer f.mu.Unlock()
	return f.result
}

// Wait returns the latest result, after waiting up to timeout for a pending result to be resolved.
// Run must be running for that. Wait does not block once even the longest probe was inconclusive.
// After a transient failure, Wait first probes KVM again.
func (f *Finder) Wait(ctx context.Context, bound time.Duration) Result {
	if f.Now().Passing {
		if err := f.try(ctx, quick); err != nil && ctx.Err() == nil {
			f.log.Warn("cannot test KVM; it is tried again", "error", err)
		}
	}
	select {
	case f.wanted <- struct{}{}:
	default:
	}
	timer := time.NewTimer(bound)
	defer timer.Stop()
	select {
	case <-f.answered:
	case <-timer.C:
	case <-ctx.Done():
	}
	return f.Now()
}

// Run probes KVM until the result is neither pending nor transient, or ctx ends. The probe timeout
// grows while the result is pending. The backoff between probes grows to ten minutes and is skipped
// when a caller of Wait is waiting.
func (f *Finder) Run(ctx context.Context) {
	const most = 10 * time.Minute
	bound, rest := quick, quick
	for r := f.Now(); r.Pending || r.Passing; r = f.Now() {
		timer := time.NewTimer(rest)
		select {
		case <-timer.C:
		case <-f.wanted:
		case <-ctx.Done():
		}
		timer.Stop()
		if ctx.Err() != nil {
			return
		}
		if rest = min(3*rest, most); r.Pending {
			bound = min(3*bound, long)
		}
		if err := f.try(ctx, bound); err != nil && ctx.Err() == nil {
			f.log.Warn("cannot test KVM; it is tried again", "error", err)
		}
	}
}
