package host

import (
	"context"
	"log/slog"
	"sync"
	"time"
)

// Finder knows which accelerator works here, and asks KVM until it has answered.
type Finder struct {
	path    string // keeps the answer; that it cannot be read or written only costs trials
	subject subject
	prove   func(context.Context, time.Duration) (Result, error)
	log     *slog.Logger

	mu       sync.Mutex
	result   Result
	settled  sync.Once
	answered chan struct{} // closed when waiting for an answer makes no sense any longer
	wanted   chan struct{} // somebody waits: no pause between trials
}

// Find asks KVM, unless its answer is kept in the file path: that holds until the host
// boots again or its kernel, KVM modules, QEMU or firmware change. It takes three
// seconds at most. If there is no answer by then, the result is pending until Run
// has one. The error is that of ctx, or that QEMU could not be started.
func Find(ctx context.Context, path, qemu, firmware string, log *slog.Logger) (*Finder, error) {
	return find(ctx, path, identify(ctx, qemu, firmware), deviceFault("/dev/kvm") == "", log, func(ctx context.Context, bound time.Duration) (Result, error) {
		return Prove(ctx, qemu, firmware, bound)
	})
}

// find is Find for a device that opens, or not.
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

// Now is what is known.
func (f *Finder) Now() Result {
	f.mu.Lock()
	defer f.mu.Unlock()
	return f.result
}

// Wait is Now, but waits for an answer if there is none yet, for a bound at most: not
// where the longest trial had none either. It needs Run. What may have passed is looked at
// again.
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

// Run tries KVM for longer and longer until it has answered. Between trials it rests
// as long as the last took at most, later for minutes, unless somebody waits. Where
// something else kept KVM from running a guest it looks whether that has passed.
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
